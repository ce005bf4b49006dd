{{- $about := dict "root" $ "component" "backups" -}}
{{- if and .Values.networkPolicy.enabled (eq (include "rollbook.backupComponent" .) "backups") -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "rollbook.fullname" . }}-backups
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "rollbook.selectorLabels" $about | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  ingress:
    - ports:
        - port: status
      from:
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" (dict "root" $ "component" "registry") | nindent 14 }}
  egress:
    - ports:
        {{- include "rollbook.dnsPorts" . | trim | nindent 8 }}
    {{- include "rollbook.etcdEgress" . | nindent 4 }}
{{- end }}

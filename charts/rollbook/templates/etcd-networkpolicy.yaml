{{- $about := dict "root" $ "component" "etcd" -}}
{{- if and .Values.etcd.enabled .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "rollbook.fullname" . }}-etcd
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
        - port: client
      from:
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" (dict "root" $ "component" "registry") | nindent 14 }}
        {{- if eq (include "rollbook.backupComponent" .) "backups" }}
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" (dict "root" $ "component" "backups") | nindent 14 }}
        {{- end }}
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" $about | nindent 14 }}
    - ports:
        - port: peer
      from:
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" $about | nindent 14 }}
    - ports:
        - port: metrics
  egress:
    - ports:
        {{- include "rollbook.dnsPorts" . | trim | nindent 8 }}
    - to:
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" $about | nindent 14 }}
      ports:
        - port: client
        - port: peer
{{- end }}

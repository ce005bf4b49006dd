{{- $about := dict "root" $ "component" "registry" -}}
{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "rollbook.fullname" . }}-registry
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
        - port: http
        {{- if .Values.registry.nacos.enabled }}
        - port: grpc
        {{- end }}
        - port: session
        {{- if include "rollbook.nacosHttp" . }}
        - port: udp
          protocol: UDP
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: {{ include "rollbook.name" $ }}
              app.kubernetes.io/instance: {{ $.Release.Name }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
  egress:
    {{- include "rollbook.egress" . | nindent 4 }}
    {{- if include "rollbook.replicated" . }}
    # Allow replication traffic to the other replicas.
    - to:
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" $about | nindent 14 }}
      ports:
        - port: session
    {{- end }}
    {{- with include "rollbook.etcdEgress" . }}
    {{- . | nindent 4 }}
    {{- end }}
    {{- if eq (include "rollbook.backupComponent" .) "backups" }}
    - to:
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" (dict "root" $ "component" "backups") | nindent 14 }}
      ports:
        - port: status
    {{- end }}
    {{- with .Values.registry.oidc.issuer }}
    # The identity provider can be anywhere, so this rule restricts only the port.
    - ports:
        - port: {{ regexFind ":[0-9]+$" (urlParse .).host | trimPrefix ":" | default "443" }}
          protocol: TCP
    {{- end }}
    {{- if .Values.registry.notifications.existingSecret }}
    # The receiver of notifications can be anywhere, so this rule restricts only the port.
    - ports:
        - port: {{ .Values.registry.notifications.port }}
          protocol: TCP
    {{- end }}
    {{- with .Values.networkPolicy.checks }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- if include "rollbook.nacosHttp" . }}
    # Allow UDP pushes to Nacos 1.x clients, which listen on arbitrary unprivileged ports.
    - ports:
        - port: 1024
          endPort: 65535
          protocol: UDP
    {{- end }}
{{- end }}

{{- if include "rollbook.tlsAuthority" . -}}
# The operator stores the CAs that the registry's clients trust in the key ca.crt. The chart omits the data so
# that upgrades do not overwrite it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "rollbook.trustedCas" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" (dict "root" $ "component" "operator") | nindent 4 }}
{{- end }}

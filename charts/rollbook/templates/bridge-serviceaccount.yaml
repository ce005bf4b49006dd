{{- if .Values.bridge.enabled -}}
{{- include "rollbook.serviceAccount" (dict "root" $ "component" "bridge") }}
{{- end }}

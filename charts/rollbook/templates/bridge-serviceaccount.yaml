{{- if include "rollbook.bridge" . -}}
{{- include "rollbook.serviceAccount" (dict "root" $ "component" "bridge") }}
{{- end }}

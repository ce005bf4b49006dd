{{- include "rollbook.checkCapacity" . -}}

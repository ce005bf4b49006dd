{{- $about := dict "root" $ "component" "bridge" -}}
{{- if and .Values.bridge.enabled (include "rollbook.hasDisruptionBudget" $about) -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "rollbook.fullname" . }}-bridge
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.bridge.podDisruptionBudget.maxUnavailable }}
  # An unready pod does not contribute to availability, so it should not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "rollbook.selectorLabels" $about | nindent 6 }}
{{- end }}

{{- $about := dict "root" $ "component" "bridge" -}}
{{- if and .Values.bridge.enabled .Values.bridge.podMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "rollbook.fullname" . }}-bridge
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
    {{- with .Values.bridge.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "rollbook.selectorLabels" $about | nindent 6 }}
  podMetricsEndpoints:
    - port: health
      path: /metrics
      relabelings:
        - targetLabel: job
          replacement: {{ include "rollbook.fullname" . }}-bridge
      {{- with .Values.bridge.podMonitor.interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}

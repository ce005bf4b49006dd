{{- $about := dict "root" $ "component" "registry" -}}
{{- $rule := .Values.registry.prometheusRule -}}
{{- if $rule.enabled -}}
{{- $name := include "rollbook.fullname" . -}}
{{- $text := .Files.Get "files/alerts.yaml" -}}
{{- $text = replace "job=\"rollbook\"" (printf "job=%q,namespace=%q" (default $name $rule.job) .Release.Namespace) $text -}}
{{- range list "operator" "webhook" "bridge" -}}
{{- $text = replace (printf "job=\"rollbook-%s\"" .) (printf "job=\"%s-%s\",namespace=%q" $name . $.Release.Namespace) $text -}}
{{- end -}}
{{- /* Sidecars can run in any namespace, so their alerts have no namespace matcher. */ -}}
{{- $text = replace "job=\"rollbook-sidecar\"" (printf "job=\"%s-sidecar\"" $name) $text -}}
{{- /* Include a component's alerts only if its metrics are scraped. */ -}}
{{- $there := dict "rollbook" true "rollbook-operator" .Values.operator.podMonitor.enabled "rollbook-webhook" (and .Values.webhook.enabled .Values.webhook.podMonitor.enabled) "rollbook-sidecar" (and .Values.webhook.enabled .Values.sidecar.podMonitor.enabled) "rollbook-bridge" (and .Values.bridge.enabled .Values.bridge.podMonitor.enabled) -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "rollbook.fullname" . }}-registry
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
    {{- with $rule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    {{- range (fromYaml $text).groups }}
    {{- if index $there .name }}
    - name: {{ .name }}
      rules:
        {{- range .rules }}
        - {{ merge (dict "labels" (merge (deepCopy $rule.alertLabels) .labels)) . | toYaml | nindent 10 | trim }}
        {{- end }}
    {{- end }}
    {{- end }}
{{- end }}

{{- $about := dict "root" $ "component" "bridge" -}}
{{- if and .Values.bridge.enabled .Values.networkPolicy.enabled -}}
{{- $ports := list -}}
{{- range .Values.bridge.remote.addresses -}}
{{- $default := get (dict "" 8848 "http://" 80 "https://" 443) (regexFind "^https?://" .) -}}
{{- $port := regexFind ":[0-9]+(/|$)" . | trimAll ":/" | default $default | int -}}
{{- $ports = concat $ports (list $port (default (add $port 1000) $.Values.bridge.remote.grpcPort | int)) -}}
{{- end -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "rollbook.fullname" . }}-bridge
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
        - port: health
  egress:
    - ports:
        {{- include "rollbook.dnsPorts" . | trim | nindent 8 }}
    - to:
        - podSelector:
            matchLabels:
              {{- include "rollbook.selectorLabels" (dict "root" $ "component" "registry") | nindent 14 }}
      ports:
        - port: session
        - port: http
    # The remote registry can be anywhere, so this rule restricts only the ports, which are HTTP and gRPC.
    - ports:
        {{- range uniq $ports }}
        - port: {{ . }}
          protocol: TCP
        {{- end }}
{{- end }}

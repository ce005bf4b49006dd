{{- $about := dict "root" $ "component" "test" -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "rollbook.fullname" . }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  activeDeadlineSeconds: 60
  {{- with concat .Values.global.imagePullSecrets .Values.imagePullSecrets | uniq }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ . }}
    {{- end }}
  {{- end }}
  securityContext:
    {{- toYaml .Values.podSecurityContext | nindent 4 }}
  containers:
    - name: test
      image: {{ include "rollbook.image" (dict "root" $ "image" .Values.registry.image) }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: ["python", "-c"]
      args:
        - |
          import json, socket, ssl, time, urllib.parse, urllib.request
          registry = "{{ include "rollbook.scheme" . }}://{{ include "rollbook.fullname" . }}.{{ .Release.Namespace }}.svc:8848"
          trusted = ssl.create_default_context({{ if include "rollbook.tlsAuthority" . }}cafile="/etc/rollbook/tls/ca.crt"{{ end }})
          trusted.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Accept the same CAs as the sidecars do.
          # A NetworkPolicy starts to admit a new pod only after a short delay.
          deadline = time.monotonic() + 20
          while time.monotonic() < deadline:
              try:
                  socket.create_connection((urllib.parse.urlsplit(registry).hostname, 8848), timeout=2).close()
                  break
              except OSError:
                  time.sleep(0.5)
          with urllib.request.urlopen(registry + "/readyz", timeout=10, context=trusted) as answer:
              print("registry: ready,", answer.status)
          {{- if not (include "rollbook.serviceRoles" .) }}{{/* This pod has no credentials. */}}
          with urllib.request.urlopen(registry + "/services", timeout=10, context=trusted) as answer:
              print("registry: services:", json.load(answer)["total"])
          {{- end }}
          {{- if .Values.webhook.enabled }}
          with socket.create_connection(("{{ include "rollbook.fullname" . }}-webhook", 443), timeout=10):
              print("webhook: listening")
          {{- end }}
      resources:
        requests:
          cpu: 10m
          memory: 32Mi
        limits:
          memory: 128Mi
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
      {{- if include "rollbook.tlsAuthority" . }}
      volumeMounts:
        {{- include "rollbook.tlsMount" . | nindent 8 }}
      {{- end }}
  {{- if include "rollbook.tlsAuthority" . }}
  volumes:
    {{- include "rollbook.trustedCasVolume" . | nindent 4 }}
  {{- end }}

{{/* The name of the Secret that contains the registry's certificate. Empty if TLS is disabled. */}}
{{- define "rollbook.tlsSecret" -}}
{{- if .Values.tls.certManager.issuer -}}
{{ include "rollbook.fullname" . }}-registry-tls
{{- else -}}
{{ .Values.tls.existingSecret }}
{{- end -}}
{{- end -}}

{{/* The URL scheme of the registry's HTTP port, for probes, scrapes, and the CLI. */}}
{{- define "rollbook.scheme" -}}
{{ empty (include "rollbook.tlsSecret" .) | ternary "http" "https" }}
{{- end -}}

{{/* The registry's TLS flags. */}}
{{- define "rollbook.tlsArgs" -}}
{{- if include "rollbook.tlsSecret" . -}}
- --tls-certificate-file=/etc/rollbook/tls/tls.crt
- --tls-key-file=/etc/rollbook/tls/tls.key
- --tls-required={{ .Values.tls.required }}
{{- end -}}
{{- end -}}

{{/* The volume that contains the registry's certificate and private key. */}}
{{- define "rollbook.tlsVolume" -}}
{{- with include "rollbook.tlsSecret" . -}}
- name: tls
  secret:
    secretName: {{ . }}
{{- end -}}
{{- end -}}

{{/*
The mount for the TLS volume, in both the registry and its clients. It mounts the whole directory because
Kubernetes does not update subPath mounts when the Secret changes.
*/}}
{{- define "rollbook.tlsMount" -}}
- name: tls
  mountPath: /etc/rollbook/tls
  readOnly: true
{{- end -}}

{{/* Whether the registry's clients are given a CA bundle. */}}
{{- define "rollbook.tlsAuthority" -}}
{{- if and (include "rollbook.tlsSecret" .) .Values.tls.caKey -}}true{{- end -}}
{{- end -}}

{{/* The TLS volume for the registry's clients. It contains only the CA bundle, not the private key. */}}
{{- define "rollbook.tlsClientVolume" -}}
- name: tls
  secret:
    secretName: {{ include "rollbook.tlsSecret" . }}
    items:
      - key: {{ .Values.tls.caKey | quote }}
        path: ca.crt
{{- end -}}

{{/* The name of the ConfigMap in which the operator stores the CAs that clients trust. */}}
{{- define "rollbook.trustedCas" -}}
{{ include "rollbook.fullname" . }}-trusted-cas
{{- end -}}

{{/*
Like rollbook.tlsClientVolume, but for clients that must also trust the previous CA during a change. Once the
operator has stored ca.crt in its ConfigMap, that file replaces the one from the Secret.
*/}}
{{- define "rollbook.trustedCasVolume" -}}
- name: tls
  projected:
    sources:
      - secret:
          name: {{ include "rollbook.tlsSecret" . }}
          items:
            - key: {{ .Values.tls.caKey | quote }}
              path: ca.crt
      - configMap:
          name: {{ include "rollbook.trustedCas" . }}
          optional: true
{{- end -}}

{{/*
The curl arguments for reaching the registry through `kubectl port-forward`. It is safe to skip certificate
verification here, because kubectl has already authenticated the API server.
*/}}
{{- define "rollbook.localRegistry" -}}
{{ if include "rollbook.tlsSecret" . }}--insecure https://{{ end }}localhost:8848
{{- end -}}

{{/*
Rejects an upgrade that goes directly from plaintext to required TLS, because running sidecars and replicas
would be unable to connect. This check needs access to the cluster.
*/}}
{{- define "rollbook.tlsPreflight" -}}
{{- if and (include "rollbook.tlsSecret" .) .Values.tls.required -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-registry" (include "rollbook.fullname" .)) -}}
{{- if and $running (not (contains "--tls-certificate-file=" (toJson $running))) -}}
{{- fail "\n\ntls.required is true, but the running registry does not use TLS, so existing sidecars would be unable to connect. Set tls.required=false first and recreate the pods that have a sidecar (kubectl rollout restart). When the metric rollbook_connections_in_clear reaches 0, set tls.required=true." -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Whether the webhook's certificate comes from cert-manager or an existing Secret. */}}
{{- define "rollbook.webhookProvided" -}}
{{- if or .Values.webhook.tls.existingSecret .Values.webhook.tls.certManager.issuer -}}true{{- end -}}
{{- end -}}

{{/*
The name of the Secret that contains the webhook's certificate. With cert-manager, the name is different so
that it cannot collide with a Secret that the webhook generated earlier.
*/}}
{{- define "rollbook.webhookSecret" -}}
{{- if .Values.webhook.tls.certManager.issuer -}}
{{ include "rollbook.fullname" . }}-webhook-certificate
{{- else -}}
{{ default (printf "%s-webhook-tls" (include "rollbook.fullname" .)) .Values.webhook.tls.existingSecret }}
{{- end -}}
{{- end -}}

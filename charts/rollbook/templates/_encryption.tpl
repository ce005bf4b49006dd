{{/*
The name of the Secret that contains the encryption keys. Empty if encryption is off. `.Values.store.encryption`
or its `key` can be missing when `helm upgrade --reuse-values` upgrades a release that predates them.
*/}}
{{- define "rollbook.encryptionSecret" -}}
{{- (.Values.store.encryption | default dict).existingSecret | default "" -}}
{{- end -}}

{{/* The entry of that Secret that contains the keys. */}}
{{- define "rollbook.encryptionSecretKey" -}}
{{- (.Values.store.encryption | default dict).key | default "keys" -}}
{{- end -}}

{{- define "rollbook.encryptionEnv" -}}
- name: ROLLBOOK_ENCRYPTION_KEYS_FILE
  value: /etc/rollbook/encryption/keys
{{- end -}}

{{- define "rollbook.encryptionMount" -}}
- name: encryption-keys
  mountPath: /etc/rollbook/encryption
  readOnly: true
{{- end -}}

{{- define "rollbook.encryptionVolume" -}}
- name: encryption-keys
  secret:
    secretName: {{ include "rollbook.encryptionSecret" . | quote }}
    items:
      - key: {{ include "rollbook.encryptionSecretKey" . | quote }}
        path: keys
{{- end -}}

{{/*
Rejects an upgrade that takes the keys away from a registry that still encrypts, because it would not start
again. This typically happens when a values file is omitted.

Argument: (dict "root" $ "registry" <the installed registry StatefulSet>)
*/}}
{{- define "rollbook.preflightEncryption" -}}
{{- range .registry.spec.template.spec.volumes -}}
{{- if and (eq .name "encryption-keys") .secret (not (include "rollbook.encryptionSecret" $.root)) -}}
{{- $data := (lookup "v1" "Secret" $.root.Release.Namespace .secret.secretName).data | default dict -}}
{{- $lines := get $data (first (.secret.items | default (list (dict "key" "keys")))).key | b64dec -}}
{{- /* Like the registry, ignore quotes, byte order marks, and the zero bytes of UTF-16. */ -}}
{{- $lines = regexReplaceAll "[^\\t\\r\\n -~]|[\"']" $lines "" | replace "\r" "\n" -}}
{{- $first := regexFind "(?m)^[ \\t]*[^#\\s]+" $lines | trim | lower -}}
{{- if and $first (ne $first "none") -}}
{{- fail (printf "\n\nThe registry encrypts its records with the keys in the Secret %q, but store.encryption.existingSecret is not set, so the registry would not start again. Set this value, or first disable encryption as described in docs/guides/encryption.md." .secret.secretName) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

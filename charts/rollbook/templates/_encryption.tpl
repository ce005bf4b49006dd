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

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
    secretName: {{ .Values.store.encryption.existingSecret | quote }}
    items:
      - key: {{ .Values.store.encryption.key | quote }}
        path: keys
{{- end -}}

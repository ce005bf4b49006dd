{{/*
The component whose pod mounts the backup volume, or an empty string if backups are off.

A single registry makes its own backups, because no other pod can read its SQLite database. Several replicas
cannot share a volume that attaches to only one node, so a separate pod then reads their records from etcd.
*/}}
{{- define "rollbook.backupComponent" -}}
{{- if .Values.backups.enabled -}}
{{- ternary "backups" "registry" (gt (int .Values.registry.replicas) 1) -}}
{{- end -}}
{{- end -}}

{{/* The settings are environment variables so that commands started with `kubectl exec` inherit them. */}}
{{- define "rollbook.backupEnv" -}}
- name: ROLLBOOK_BACKUP_DIR
  value: /backups
- name: ROLLBOOK_BACKUP_INTERVAL
  value: {{ .Values.backups.interval | quote }}
- name: ROLLBOOK_BACKUP_KEEP
  value: {{ int .Values.backups.keep | quote }}
{{- end -}}

{{- define "rollbook.backupMount" -}}
- name: scheduled-backups
  mountPath: /backups
{{- end -}}

{{- define "rollbook.backupVolume" -}}
- name: scheduled-backups
  persistentVolumeClaim:
    claimName: {{ .Values.backups.persistence.existingClaim | default (printf "%s-backups" (include "rollbook.fullname" .)) | quote }}
{{- end -}}

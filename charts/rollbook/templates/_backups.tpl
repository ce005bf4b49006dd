{{/*
The values for backups, as a flat JSON object. They can be missing when `helm upgrade --reuse-values` upgrades
a release that predates them.
*/}}
{{- define "rollbook.backupValues" -}}
{{- $given := .Values.backups | default dict | deepCopy -}}
{{- merge (omit $given "persistence") ($given.persistence | default dict) (dict "interval" "24h" "keep" 7 "size" "8Gi") | toJson -}}
{{- end -}}

{{/*
The component whose pod mounts the backup volume, or an empty string if backups are off.

A single registry makes its own backups, because no other pod can read its SQLite database. Several replicas
cannot share a volume that attaches to only one node, so a separate pod then reads their records from etcd.
*/}}
{{- define "rollbook.backupComponent" -}}
{{- if (.Values.backups | default dict).enabled -}}
{{- ternary "backups" "registry" (gt (int .Values.registry.replicas) 1) -}}
{{- end -}}
{{- end -}}

{{/* The settings are environment variables so that commands started with `kubectl exec` inherit them. */}}
{{- define "rollbook.backupEnv" -}}
{{- $backups := include "rollbook.backupValues" . | fromJson -}}
- name: ROLLBOOK_BACKUP_DIR
  value: /backups
- name: ROLLBOOK_BACKUP_INTERVAL
  value: {{ $backups.interval | quote }}
- name: ROLLBOOK_BACKUP_KEEP
  value: {{ int $backups.keep | quote }}
{{- end -}}

{{- define "rollbook.backupMount" -}}
- name: scheduled-backups
  mountPath: /backups
{{- end -}}

{{- define "rollbook.backupVolume" -}}
- name: scheduled-backups
  persistentVolumeClaim:
    claimName: {{ (include "rollbook.backupValues" . | fromJson).existingClaim | default (printf "%s-backups" (include "rollbook.fullname" .)) | quote }}
{{- end -}}

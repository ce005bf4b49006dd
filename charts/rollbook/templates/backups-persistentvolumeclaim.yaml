{{- $backups := include "rollbook.backupValues" . | fromJson -}}
{{- if and $backups.enabled (not $backups.existingClaim) -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "rollbook.fullname" . }}-backups
  namespace: {{ .Release.Namespace }}
  labels:
    {{- /* Omit the instance label, so that deleting the release's data volumes by that label does not delete the backups. */}}
    {{- omit (include "rollbook.labels" (dict "root" $ "component" "backups") | fromYaml) "app.kubernetes.io/instance" | toYaml | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: ["ReadWriteOnce"]
  {{- with $backups.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ $backups.size }}
{{- end }}

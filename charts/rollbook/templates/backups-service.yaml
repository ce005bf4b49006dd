{{- with include "rollbook.backupComponent" . -}}
# Selects the pod that has the backup volume, so that `kubectl exec` finds it under one name in every topology.
# Registry replicas also use this Service to fetch the status of a separate backup pod.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "rollbook.fullname" $ }}-backups
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rollbook.labels" (dict "root" $ "component" "backups") | nindent 4 }}
spec:
  selector:
    {{- include "rollbook.selectorLabels" (dict "root" $ "component" .) | nindent 4 }}
  ports:
    - name: status
      port: 8080
      targetPort: status
{{- end }}

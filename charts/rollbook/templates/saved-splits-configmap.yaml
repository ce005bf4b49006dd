# The operator saves the traffic splits of ServicePolicies here, for a registry that starts without its records.
# The chart omits the data so that upgrades do not overwrite it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "rollbook.fullname" . }}-saved-splits
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" (dict "root" $ "component" "operator") | nindent 4 }}

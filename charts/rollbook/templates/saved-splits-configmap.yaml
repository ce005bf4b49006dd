# The operator saves the traffic splits of ServicePolicies here, for a registry that has lost its volume or
# cannot reach etcd when it starts. The chart omits the data so that upgrades do not overwrite it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "rollbook.fullname" . }}-saved-splits
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" (dict "root" $ "component" "operator") | nindent 4 }}

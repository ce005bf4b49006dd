{{- $about := dict "root" $ "component" "registry" -}}
{{- with $name := include "rollbook.snapshotSecret" . -}}
# The registry saves its instances here for the pod that replaces it. The chart omits the data so that upgrades
# do not overwrite it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
type: Opaque
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "rollbook.fullname" $ }}-registry
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: ["secrets"]
    resourceNames: [{{ $name | quote }}]
    verbs: ["get", "patch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "rollbook.fullname" $ }}-registry
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "rollbook.fullname" $ }}-registry
subjects:
  - kind: ServiceAccount
    name: {{ include "rollbook.serviceAccountName" $about }}
    namespace: {{ $.Release.Namespace }}
{{- end }}

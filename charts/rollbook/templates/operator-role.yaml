{{- $about := dict "root" $ "component" "operator" -}}
# Grants access to the leader election Lease. The Lease also lets the registry distinguish the current leader
# from a previous one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "rollbook.fullname" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
rules:
  - apiGroups: ["coordination.k8s.io"]
    resources: ["leases"]
    verbs: ["create"]
  - apiGroups: ["coordination.k8s.io"]
    resources: ["leases"]
    resourceNames: ["{{ include "rollbook.fullname" . }}-operator"]
    verbs: ["get", "update"]
  - apiGroups: [""]
    resources: ["configmaps"]
    resourceNames: ["{{ include "rollbook.fullname" . }}-saved-splits"]
    verbs: ["get", "patch"]
  {{- if include "rollbook.tlsAuthority" . }}
  # The operator watches the registry's CAs, and stores the ones that clients should trust.
  - apiGroups: [""]
    resources: ["secrets"]
    resourceNames: [{{ include "rollbook.tlsSecret" . | quote }}]
    verbs: ["list", "watch"]
  - apiGroups: [""]
    resources: ["configmaps"]
    resourceNames: [{{ include "rollbook.trustedCas" . | quote }}]
    verbs: ["get", "update"]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "rollbook.fullname" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "rollbook.fullname" . }}-operator
subjects:
  - kind: ServiceAccount
    name: {{ include "rollbook.serviceAccountName" $about }}
    namespace: {{ .Release.Namespace }}

{{- $about := dict "root" $ "component" "registry" -}}
{{- if eq .Values.registry.auth "kubernetes" -}}
# Allows the registry to verify service account tokens. It needs no rule for the public signing keys, because
# every ServiceAccount can read them by default.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "rollbook.clusterName" (dict "root" $ "part" "registry") }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
rules:
  - apiGroups: ["authentication.k8s.io"]
    resources: ["tokenreviews"]
    verbs: ["create"]
  # Allows the registry to verify the address of a pod that connects through a proxy before the operator has reported it.
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["get"]
  # Allows the registry to reject a write to a misspelled namespace.
  - apiGroups: [""]
    resources: ["namespaces"]
    verbs: ["get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "rollbook.clusterName" (dict "root" $ "part" "registry") }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "rollbook.clusterName" (dict "root" $ "part" "registry") }}
subjects:
  - kind: ServiceAccount
    name: {{ include "rollbook.serviceAccountName" $about }}
    namespace: {{ .Release.Namespace }}
{{- end }}

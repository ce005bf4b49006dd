{{- $about := dict "root" $ "component" "operator" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "rollbook.clusterName" (dict "root" $ "part" "operator") }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
rules:
  # The operator watches pods in order to register them.
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["get", "list", "watch"]
  # The operator sets the rollbook.io/registered condition on pods that declare that readiness gate. With TLS,
  # it also updates the annotation from which sidecars read their trusted CAs.
  - apiGroups: [""]
    resources: ["pods/status"]
    verbs: ["patch"]
  # The operator reads a pod's zone from its node.
  - apiGroups: [""]
    resources: ["nodes"]
    verbs: ["get", "list"]
  # A workload's metadata shows whether Helm or another tool deploys it, and thus how to undo a bad rollout.
  - apiGroups: ["apps"]
    resources: ["deployments", "statefulsets", "daemonsets"]
    verbs: ["get"]
  # A rollout can be undone only if its earlier revision is still stored.
  - apiGroups: ["apps"]
    resources: ["replicasets", "controllerrevisions"]
    verbs: ["list"]
  # The UID of this namespace identifies the cluster, so that the operator can recognize a registry that serves
  # another cluster.
  - apiGroups: [""]
    resources: ["namespaces"]
    resourceNames: ["kube-system"]
    verbs: ["get"]
  # The operator reports problems, such as invalid pod annotations, as Events.
  - apiGroups: ["events.k8s.io"]
    resources: ["events"]
    verbs: ["create"]
  # The operator keeps the registry in sync with Rollbook's custom resources.
  - apiGroups: ["rollbook.io"]
    resources: ["serviceregistrations", "externalinstances", "servicepolicies"]
    verbs: ["list", "watch"]
  # The operator notices immediately when Rollbook's CRDs are installed or deleted. Without this rule, it polls.
  - apiGroups: ["apiextensions.k8s.io"]
    resources: ["customresourcedefinitions"]
    verbs: ["list", "watch"]
  {{- if include "rollbook.configs" . }}
  # The operator publishes ConfigMaps as configurations. It requests only ConfigMaps labeled
  # rollbook.io/publish, but RBAC cannot restrict access by label.
  - apiGroups: [""]
    resources: ["configmaps"]
    verbs: ["list", "watch"]
  {{- end }}
  {{- if .Values.endpointSlices.enabled }}
  # The operator maintains the EndpointSlices of Services annotated with rollbook.io/endpoints-from. It changes
  # only the slices that carry its managed-by label, but RBAC cannot restrict access by label.
  - apiGroups: [""]
    resources: ["services"]
    verbs: ["list", "watch"]
  - apiGroups: ["discovery.k8s.io"]
    resources: ["endpointslices"]
    verbs: ["list", "watch", "create", "update", "delete"]
  {{- end }}
  # The operator reports the result of reconciling each custom resource in its status.
  - apiGroups: ["rollbook.io"]
    resources: ["serviceregistrations/status", "externalinstances/status", "servicepolicies/status"]
    verbs: ["patch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "rollbook.clusterName" (dict "root" $ "part" "operator") }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "rollbook.clusterName" (dict "root" $ "part" "operator") }}
subjects:
  - kind: ServiceAccount
    name: {{ include "rollbook.serviceAccountName" $about }}
    namespace: {{ .Release.Namespace }}

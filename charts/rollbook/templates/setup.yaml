{{- $about := dict "root" $ "component" "setup" "like" "operator" -}}
{{- $fullname := include "rollbook.fullname" . -}}
{{- $name := printf "%s-setup" $fullname -}}
{{- $clusterName := include "rollbook.clusterName" (dict "root" $ "part" "setup") -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "rollbook.setupMetadata" . | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "rollbook.setupMetadata" . | nindent 2 }}
rules:
  # The Job also reads Helm's records and the running registry's keys, whose names the chart cannot know.
  - apiGroups: [""]
    resources: ["secrets"]
    verbs: ["create", "get", "list"]
  - apiGroups: [""]
    resources: ["persistentvolumeclaims"]
    verbs: ["list"]
  - apiGroups: ["apps"]
    resources: ["statefulsets"]
    resourceNames: ["{{ $fullname }}-registry", "{{ $fullname }}-etcd"]
    verbs: ["get"]
  - apiGroups: ["apps"]
    resources: ["deployments"]
    resourceNames: ["{{ $fullname }}-operator", "{{ $fullname }}-webhook"]
    verbs: ["get"]
  - apiGroups: [""]
    resources: ["services"]
    resourceNames: ["{{ $fullname }}"]
    verbs: ["get"]
  - apiGroups: ["networking.k8s.io"]
    resources: ["networkpolicies"]
    resourceNames: ["{{ $fullname }}-registry"]
    verbs: ["get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $clusterName }}
  {{- include "rollbook.setupMetadata" . | nindent 2 }}
rules:
  - apiGroups: ["storage.k8s.io"]
    resources: ["storageclasses"]
    verbs: ["list"]
  - apiGroups: [""]
    resources: ["persistentvolumes"]
    verbs: ["list"]
  # A change of the namespace rules could move these objects.
  - apiGroups: [""]
    resources:
      - pods
      {{- if include "rollbook.configs" . }}
      - configmaps
      {{- end }}
      {{- if .Values.endpointSlices.enabled }}
      - services
      {{- end }}
    verbs: ["list"]
  - apiGroups: ["rollbook.io"]
    resources: ["serviceregistrations", "externalinstances", "servicepolicies"]
    verbs: ["list"]
{{- range $kind, $role := dict "Role" $name "ClusterRole" $clusterName }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $role }}
  {{- if eq $kind "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  {{- include "rollbook.setupMetadata" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $role }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "rollbook.setupMetadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "rollbook.selectorLabels" $about | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  egress:
    {{- include "rollbook.egress" . | nindent 4 }}
{{- end }}
{{- $pod := include "rollbook.setupPod" $about }}
---
# Checks the change against the running release, and generates the certificate and the administrator's password.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job is immutable, so `kubectl apply` needs a new name for each change.
  name: {{ $name }}-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  template:
    {{- $pod | nindent 4 }}

{{- define "rollbook.setupPod" -}}
{{- $metadata := include "rollbook.podMetadata" . | fromYaml -}}
{{- /* A mesh proxy would keep the Job running forever. */ -}}
{{- $_ := mergeOverwrite $metadata (dict "labels" (dict "sidecar.istio.io/inject" "false") "annotations" (dict "linkerd.io/inject" "disabled")) -}}
{{- $spec := include "rollbook.pod" . | fromYaml -}}
{{- with .root -}}
{{- $_ := set $spec "serviceAccountName" (printf "%s-setup" (include "rollbook.fullname" .)) -}}
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- toYaml $spec | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: setup
      image: {{ include "rollbook.image" (dict "root" . "image" .Values.operator.image) }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: ["python", "-m", "rollbook_operator.setup"]
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: RELEASE_PLAN
          value: {{ include "rollbook.setupPlan" . | quote }}
      # Argo CD shows this message with the failed hook.
      terminationMessagePolicy: FallbackToLogsOnError
      resources:
        {{- toYaml .Values.operator.resources | nindent 8 }}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
{{- end -}}
{{- end }}

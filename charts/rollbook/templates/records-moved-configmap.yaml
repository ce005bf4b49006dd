{{- /*
A registry without a persistent volume cannot remember that its durable records are in etcd, so this ConfigMap
remembers it instead. The registry of a revision without etcd refuses to start while it exists.

It is a hook because `helm rollback` would delete an ordinary object, and because it must not be created by an
upgrade that fails before etcd is ready. Its owner reference removes it when the release is uninstalled. An
upgrade that deliberately leaves etcd removes it by replacing it with a hook that deletes itself.
*/ -}}
{{- $name := printf "%s-records-moved" (include "rollbook.fullname" .) -}}
{{- $registry := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-registry" (include "rollbook.fullname" .)) -}}
{{- $store := include "rollbook.etcdEndpoints" . | fromJsonArray -}}
{{- if and $registry (not .Values.registry.persistence.enabled) (or $store (lookup "v1" "ConfigMap" .Release.Namespace $name)) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" (dict "root" $ "component" "registry") | nindent 4 }}
  annotations:
    {{- if $store }}
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation
    {{- else }}
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- end }}
  ownerReferences:
    - apiVersion: apps/v1
      kind: StatefulSet
      name: {{ $registry.metadata.name }}
      uid: {{ $registry.metadata.uid | quote }}
data:
  notice: >-
    the durable records were moved to etcd, so this registry would start without them; roll back to the last
    Helm revision that used etcd. To return to SQLite, follow docs/guides/change-topology.md. To start without
    the records, run `kubectl --namespace {{ .Release.Namespace }} delete configmap {{ $name }}`
{{- end }}

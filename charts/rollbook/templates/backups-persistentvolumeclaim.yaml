{{- /*
A rollback applies a revision's manifest as it was, and a claim cannot shrink. A hook therefore creates the
claim, which keeps it out of the manifests. The claim is an ordinary resource only in these cases:

- The chart is rendered without access to the cluster. Argo CD would recreate a hook at every sync.
- `backups.persistence.size` has been raised, because a hook cannot modify a resource.
- The claim has been in a manifest before, as its chart label shows. It then stays there even while it is
  unused, because Helm 3 cannot roll back to a retained resource that the current manifest lacks.
*/ -}}
{{- $backups := include "rollbook.backupValues" . | fromJson -}}
{{- $name := printf "%s-backups" (include "rollbook.fullname" .) -}}
{{- $used := and $backups.enabled (not $backups.existingClaim) -}}
{{- $live := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $name -}}
{{- $liveSize := dig "spec" "resources" "requests" "storage" 0 $live -}}
{{- $grows := and $used (gt (include "rollbook.bytes" $backups.size | int64) (include "rollbook.bytes" $liveSize | int64)) -}}
{{- $owned := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $live) .Release.Name -}}
{{- $owned = and $owned (eq (dig "metadata" "annotations" "meta.helm.sh/release-namespace" "" $live) .Release.Namespace) -}}
{{- $stays := and $owned (dig "metadata" "labels" "helm.sh/chart" "" $live) (ne ($backups.existingClaim | default "") $name) -}}
{{- /* An unused claim that is still pending would block `--wait`. */ -}}
{{- $stays = and $stays (or $used (eq (dig "status" "phase" "" $live) "Bound")) -}}
{{- /* With access to the cluster, even an empty list is a non-empty object. */ -}}
{{- $hook := and $used (not $live) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "") -}}
{{- $class := $backups.storageClass -}}
{{- if not $used -}}
{{- /* The class is immutable, and the value may be gone. Repeat the class only if the claim's creator set it. */ -}}
{{- $class = "" -}}
{{- range dig "metadata" "managedFields" list $live -}}
{{- $fields := dig "fieldsV1" "f:spec" dict . -}}
{{- if and (hasKey $fields "f:accessModes") (hasKey $fields "f:storageClassName") -}}
{{- $class = $live.spec.storageClassName -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- /* Rendering a claim that has another owner or class makes Helm report the conflict. */ -}}
{{- $conflicts := and $used (or (not $owned) (and $class (ne $class (dig "spec" "storageClassName" "" $live)))) -}}
{{- if or $grows $stays $conflicts -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels := include (ternary "rollbook.labels" "rollbook.stableLabels" (not $hook)) (dict "root" $ "component" "backups") }}
    {{- /* Omit the instance label, so that deleting the release's data volumes by that label does not delete the backups. */}}
    {{- omit (fromYaml $labels) "app.kubernetes.io/instance" | toYaml | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    {{- if $hook }}
    helm.sh/hook: pre-install,pre-upgrade
    # The default policy would delete an existing claim.
    helm.sh/hook-delete-policy: hook-failed
    # These annotations let a later revision adopt the claim.
    meta.helm.sh/release-name: {{ .Release.Name | quote }}
    meta.helm.sh/release-namespace: {{ .Release.Namespace | quote }}
    {{- end }}
spec:
  accessModes: ["ReadWriteOnce"]
  {{- with $class }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ if or $grows (not $live) }}{{ $backups.size }}{{ else }}{{ $liveSize }}{{ end }}
{{- end }}

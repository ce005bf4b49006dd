{{/*
The input of the setup Job, as JSON. `Plan` in the operator's setup/core/release.py explains the fields.
*/}}
{{- define "rollbook.setupPlan" -}}
{{- $name := include "rollbook.fullname" . -}}
{{- $values := .Values -}}

{{- $explicit := list -}}
{{- range $path, $value := dict
  "backups.enabled" $values.backups.enabled
  "bridge.enabled" $values.bridge.enabled
  "configs.anonymousAccess" $values.configs.anonymousAccess
  "configs.enabled" $values.configs.enabled
  "configs.rejectBroken" $values.configs.rejectBroken
  "endpointSlices.enabled" $values.endpointSlices.enabled
  "keepDubboAddresses" $values.keepDubboAddresses
  "kubernetesNamespaces" $values.kubernetesNamespaces
  "nacosNamespaceAliases" $values.nacosNamespaceAliases
  "networkPolicy.enabled" $values.networkPolicy.enabled
  "registry.nacos.auth" $values.registry.nacos.auth
  "registry.nacos.contextPath" $values.registry.nacos.contextPath
  "registry.oidc.issuer" $values.registry.oidc.issuer
  "registry.service.type" $values.registry.service.type
  "registry.serviceRoles" $values.registry.serviceRoles
  "registry.sharedNetworks" $values.registry.sharedNetworks
  "replacedNacosServers" $values.replacedNacosServers
  "tls.generate" $values.tls.generate
  "tls.required" $values.tls.required
-}}
{{- if not (kindIs "invalid" $value) -}}{{- $explicit = append $explicit $path -}}{{- end -}}
{{- end -}}

{{- $claims := dict -}}
{{- range $component, $enabled := dict "registry" $values.registry.persistence.enabled "etcd" $values.etcd.enabled -}}
{{- if and $enabled (not (index $values $component).persistence.storageClass) -}}
{{- $_ := set $claims (printf "data-%s-%s-0" $name $component) (printf "%s.persistence.storageClass" $component) -}}
{{- end -}}
{{- end -}}
{{- if and $values.backups.enabled (not $values.backups.persistence.storageClass) (not $values.backups.persistence.existingClaim) -}}
{{- $_ := set $claims (printf "%s-backups" $name) "backups.persistence.storageClass" -}}
{{- end -}}

{{- /* The Secrets omit the instance label, or Argo CD would treat them as leftovers and prune them. */ -}}
{{- $labels := omit (include "rollbook.stableLabels" (dict "root" . "component" "registry") | fromYaml) "app.kubernetes.io/instance" "app.kubernetes.io/managed-by" -}}
{{- dict
  "namespace" .Release.Namespace
  "release" .Release.Name
  "name" $name
  "helm_record" (printf "sh.helm.release.v1.%s.v%d" .Release.Name .Release.Revision)
  "stateful_set" (include (print .Template.BasePath "/registry-statefulset.yaml") . | fromYaml)
  "explicit" $explicit
  "etcd_members" (ternary (int $values.etcd.replicas) 0 $values.etcd.enabled)
  "classless_claims" $claims
  "tls_secret" (include "rollbook.generatedTlsSecret" .)
  "admin_secret" (include "rollbook.generatedAdminSecret" .)
  "admin_key" $values.registry.nacos.adminPassword.key
  "labels" $labels
  | toJson
-}}
{{- end -}}

{{/*
The labels and annotations of an object that the setup Job needs. The weight creates it before the Job, which
also holds under Argo CD, where weights become sync waves.
*/}}
{{- define "rollbook.setupMetadata" -}}
labels:
  {{- include "rollbook.labels" (dict "root" . "component" "setup") | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade,pre-rollback
  helm.sh/hook-weight: "-1"
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
{{- end -}}

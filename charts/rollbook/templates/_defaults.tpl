{{/*
Resolves the values that are null in values.yaml. Each template renders "true" or nothing, unless its comment
says otherwise.
*/}}

{{/* Argument: (list <value> <what applies if the value is null>) */}}
{{- define "rollbook.switch" -}}
{{- if ternary (last .) (first .) (kindIs "invalid" (first .)) -}}true{{- end -}}
{{- end -}}

{{/* Whether the registry can store records at all. Several replicas need etcd for that. */}}
{{- define "rollbook.hasStore" -}}
{{- if or (le (int .Values.registry.replicas) 1) .Values.etcd.enabled .Values.store.etcd.endpoints -}}true{{- end -}}
{{- end -}}

{{- define "rollbook.configs" -}}
{{- include "rollbook.switch" (list .Values.configs.enabled (include "rollbook.hasStore" .)) -}}
{{- end -}}

{{/* The access of anonymous clients to configurations: none, read, or write. */}}
{{- define "rollbook.anonymousConfigs" -}}
{{- .Values.configs.anonymousAccess | default "none" -}}
{{- end -}}

{{/* The namespace rules, separated by commas. */}}
{{- define "rollbook.namespaceRules" -}}
{{- if kindIs "invalid" .Values.kubernetesNamespaces }}*=./*{{ else }}{{ join "," .Values.kubernetesNamespaces }}{{ end -}}
{{- end -}}

{{- define "rollbook.logins" -}}
{{- include "rollbook.switch" (list .Values.registry.nacos.auth (ne .Values.registry.auth "none")) -}}
{{- end -}}

{{- define "rollbook.serviceRoles" -}}
{{- include "rollbook.switch" (list .Values.registry.serviceRoles (include "rollbook.logins" .)) -}}
{{- end -}}

{{/* The name of the Secret with the administrator's password, if the setup Job generates it. */}}
{{- define "rollbook.generatedAdminSecret" -}}
{{- if and (include "rollbook.logins" .) (not .Values.registry.nacos.adminPassword.existingSecret) -}}
{{ include "rollbook.fullname" . }}-admin
{{- end -}}
{{- end -}}

{{/* The name of the Secret with the administrator's password, if there is one. */}}
{{- define "rollbook.adminSecret" -}}
{{- .Values.registry.nacos.adminPassword.existingSecret | default (include "rollbook.generatedAdminSecret" .) -}}
{{- end -}}

{{- define "rollbook.tlsProvided" -}}
{{- if or .Values.tls.existingSecret .Values.tls.certManager.issuer -}}true{{- end -}}
{{- end -}}

{{/* The name of the Secret with the registry's certificate, if the setup Job generates it. */}}
{{- define "rollbook.generatedTlsSecret" -}}
{{- if and (include "rollbook.switch" (list .Values.tls.generate true)) (not (include "rollbook.tlsProvided" .)) -}}
{{ include "rollbook.fullname" . }}-generated-tls
{{- end -}}
{{- end -}}

{{- define "rollbook.tlsRequired" -}}
{{- if include "rollbook.tlsSecret" . -}}
{{- include "rollbook.switch" (list .Values.tls.required (include "rollbook.tlsProvided" .)) -}}
{{- end -}}
{{- end -}}

{{/* The registry's flags for single sign-on, as JSON. */}}
{{- define "rollbook.oidcArgs" -}}
{{- $oidc := .Values.registry.oidc -}}
{{- $args := list -}}
{{- if $oidc.issuer -}}
  {{- $secret := $oidc.clientSecret -}}
  {{- if eq .Values.registry.auth "none" -}}
    {{- fail "registry.oidc.issuer requires authentication, but registry.auth is none" -}}
  {{- else if not (and $oidc.clientId $secret.existingSecret) -}}
    {{- fail "registry.oidc.issuer requires registry.oidc.clientId and registry.oidc.clientSecret.existingSecret" -}}
  {{- else if not (or $oidc.groupRoles $oidc.administratorGroups) -}}
    {{- fail "registry.oidc.issuer requires registry.oidc.groupRoles or registry.oidc.administratorGroups; otherwise, nobody can log in" -}}
  {{- end -}}
  {{- $pairs := list -}}
  {{- range $group, $roles := $oidc.groupRoles -}}
    {{- range $roles -}}
      {{- $pairs = append $pairs (printf "%s=%s" (include "rollbook.oidcGroup" $group) .) -}}
    {{- end -}}
  {{- end -}}
  {{- $administrators := list -}}
  {{- range $oidc.administratorGroups -}}
    {{- $administrators = append $administrators (include "rollbook.oidcGroup" .) -}}
  {{- end -}}
  {{- range $flag, $value := dict
    "issuer" $oidc.issuer
    "client-id" $oidc.clientId
    "client-secret-file" "/etc/rollbook/oidc/client-secret"
    "ca-file" (and $secret.caKey "/etc/rollbook/oidc/ca.crt")
    "group-roles" (join "," $pairs)
    "administrator-groups" (join "," $administrators)
    "groups-claim" $oidc.groupsClaim
    "scopes" (join "," $oidc.scopes)
    "redirect-url" $oidc.redirectUrl
  -}}
    {{- if $value -}}{{- $args = append $args (printf "--oidc-%s=%s" $flag $value) -}}{{- end -}}
  {{- end -}}
{{- else if or $oidc.clientId $oidc.groupRoles $oidc.administratorGroups -}}
  {{- fail "registry.oidc.issuer is required if other registry.oidc values are set" -}}
{{- end -}}
{{- toJson $args -}}
{{- end -}}

{{/*
A group name, encoded for a comma-separated flag. LDAP group names contain commas.
*/}}
{{- define "rollbook.oidcGroup" -}}
{{- . | replace "%" "%25" | replace "," "%2C" -}}
{{- end -}}

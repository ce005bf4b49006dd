{{/* Rejects bridge values that pass schema validation but cannot work. */}}
{{- define "rollbook.preflightBridge" -}}
{{- $bridge := .Values.bridge -}}
{{- if not $bridge.name -}}
{{- fail "\n\nbridge.enabled is true, so you must set bridge.name to a name for this Rollbook installation, such as east. The bridge marks its copies with this name, so each installation that shares a remote registry needs a different one." -}}
{{- end -}}
{{- if not $bridge.remote.addresses -}}
{{- fail "\n\nbridge.enabled is true, so you must list the addresses of the remote registry in bridge.remote.addresses, such as nacos.example.com:8848." -}}
{{- end -}}
{{- if eq (lower $bridge.name) (lower $bridge.remote.name) -}}
{{- fail (printf "\n\nbridge.name and bridge.remote.name are both %q. They must differ, because the bridge uses them to tell where a copy came from." $bridge.name) -}}
{{- end -}}
{{- $own := printf "^(https?://)?%s(\\.%s(\\.svc(\\.[^:/]*)?)?)?([:/]|$)" (include "rollbook.fullname" .) .Release.Namespace -}}
{{- range $bridge.remote.addresses -}}
{{- if regexMatch $own . -}}
{{- fail (printf "\n\nbridge.remote.addresses contains %s, which is this release's own registry. List the addresses of the other registry instead." .) -}}
{{- end -}}
{{- if and (regexMatch ":(7848|9848|9849)(/|$)" .) (not $bridge.remote.grpcPort) -}}
{{- fail (printf "\n\nbridge.remote.addresses contains %s, but that port does not normally serve HTTP. Use the HTTP port, which is usually 8848. If this is the HTTP port, also set bridge.remote.grpcPort." .) -}}
{{- end -}}
{{- if and $bridge.remote.tls.existingSecret (not (hasPrefix "https://" .)) -}}
{{- fail (printf "\n\nbridge.remote.tls.existingSecret is set, but the address %s does not use TLS. Start each address in bridge.remote.addresses with https://." .) -}}
{{- end -}}
{{- end -}}
{{- $local := list -}}
{{- $remote := list -}}
{{- range $bridge.namespaces -}}
{{- $local = append $local (splitList "=" . | first) -}}
{{- $remote = append $remote (splitList "=" . | last) -}}
{{- end -}}
{{- if or (lt (len (uniq $local)) (len $local)) (lt (len (uniq $remote)) (len $remote)) -}}
{{- fail "\n\nbridge.namespaces lists a namespace twice. Each Rollbook namespace must map to a different remote namespace." -}}
{{- end -}}
{{- range $namespace, $_ := $bridge.configs -}}
{{- if not (has $namespace $local) -}}
{{- fail (printf "\n\nbridge.configs contains the Rollbook namespace %s, but bridge.namespaces does not. Add it to bridge.namespaces." $namespace) -}}
{{- end -}}
{{- end -}}
{{- if and (eq $bridge.direction "none") (not $bridge.configs) -}}
{{- fail "\n\nbridge.direction is none and bridge.configs is empty, so the bridge has nothing to synchronize. Change one of these values, or set bridge.enabled=false." -}}
{{- end -}}
{{- if and $bridge.configs (not (include "rollbook.configs" .)) -}}
{{- fail "\n\nbridge.configs is set, but configurations are disabled. Set configs.enabled=true." -}}
{{- end -}}
{{- if and $bridge.configs (eq .Values.registry.auth "none") (include "rollbook.logins" .) -}}
{{- fail "\n\nbridge.configs is set, but with registry.auth=none, the registry cannot identify the bridge and denies it access to configurations. Set registry.auth=kubernetes." -}}
{{- end -}}
{{- $account := include "rollbook.serviceAccountName" (dict "root" $ "component" "bridge") -}}
{{- if eq $account (include "rollbook.serviceAccountName" (dict "root" $ "component" "operator")) -}}
{{- fail (printf "\n\nThe bridge and the operator both use the ServiceAccount %s, which would give the bridge the operator's permissions. Change bridge.serviceAccount.name." $account) -}}
{{- end -}}
{{- end -}}

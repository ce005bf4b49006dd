{{/*
Rejects values that pass schema validation but would produce a broken installation. Each message explains how
to fix the problem.
*/}}
{{- define "rollbook.preflight" -}}
{{- include "rollbook.preflightNumbers" . -}}
{{- include "rollbook.preflightStore" . -}}
{{- include "rollbook.preflightUpgrade" . -}}
{{- if and (include "rollbook.replicated" .) (le (int .Values.registry.terminationGracePeriodSeconds) (int .Values.registry.drainSeconds)) -}}
{{- fail "\n\nregistry.terminationGracePeriodSeconds must be greater than registry.drainSeconds. Otherwise, a terminating replica is killed before its clients have moved to another replica." -}}
{{- end -}}
{{- if and .Values.registry.serviceRoles (eq .Values.registry.auth "none") (not (and .Values.registry.nacos.enabled .Values.registry.nacos.auth)) -}}
{{- fail "\n\nregistry.serviceRoles is true, but no client authenticates, so roles cannot apply. Set registry.auth=kubernetes or registry.nacos.auth=true." -}}
{{- end -}}
{{- $kept := or .Values.registry.persistence.enabled (include "rollbook.etcdEndpoints" . | fromJsonArray) -}}
{{- if and .Values.registry.nacos.enabled .Values.registry.nacos.auth (not $kept) (not .Values.registry.nacos.adminPassword.existingSecret) -}}
{{- fail "\n\nregistry.nacos.auth is true, but the registry has no persistent storage for users and no Secret for the administrator password. Every new registry pod would start without users, so any client could claim the administrator account. Set registry.persistence.enabled=true, etcd.enabled=true, or registry.nacos.adminPassword.existingSecret." -}}
{{- end -}}
{{- if include "rollbook.configs" . -}}
{{- range $name := list "anonymousAccess" "maxCount" "maxSize" "persistenceRequired" -}}
{{- if kindIs "invalid" (index $.Values.configs $name) -}}
{{- fail (printf "\n\nconfigs.%s is not set. This happens with helm upgrade --reuse-values, which ignores the defaults of newly added values. Use --reset-then-reuse-values instead." $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and (include "rollbook.configs" .) .Values.configs.persistenceRequired (not $kept) -}}
{{- fail "\n\nconfigs.enabled is true, but the registry has no persistent storage. A new registry pod would start without configurations, and clients would delete their copies. Set registry.persistence.enabled=true or etcd.enabled=true." -}}
{{- end -}}
{{- if and .Values.tls.certManager.issuer .Values.tls.existingSecret -}}
{{- fail "\n\ntls.certManager.issuer and tls.existingSecret are both set. The registry's certificate can have only one source, so remove one of these values." -}}
{{- end -}}
{{- if and .Values.webhook.tls.certManager.issuer .Values.webhook.tls.existingSecret -}}
{{- fail "\n\nwebhook.tls.certManager.issuer and webhook.tls.existingSecret are both set. The webhook's certificate can have only one source, so remove one of these values." -}}
{{- end -}}
{{- include "rollbook.preflightProduction" . -}}
{{- include "rollbook.tlsPreflight" . -}}
{{- $components := list "registry" "etcd" "operator" "webhook" -}}
{{- if include "rollbook.bridge" . -}}
{{- include "rollbook.preflightBridge" . -}}
{{- $components = append $components "bridge" -}}
{{- end -}}
{{- range $component := $components -}}
{{- $account := (index $.Values $component).serviceAccount -}}
{{- if and (not $account.create) (not $account.name) -}}
{{- fail (printf "\n\n%s.serviceAccount.create is false, so you must set %s.serviceAccount.name to the name of an existing ServiceAccount." $component $component) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.webhook.enabled (le (int .Values.webhook.terminationGracePeriodSeconds) (int .Values.webhook.drainSeconds)) -}}
{{- fail "\n\nwebhook.terminationGracePeriodSeconds must be greater than webhook.drainSeconds. Otherwise, a terminating webhook pod is killed before it has finished its in-flight requests." -}}
{{- end -}}
{{- end -}}

{{/*
Rejects timings that would prevent the registry from starting, and sidecar resources that would make
Kubernetes reject every injected pod.
*/}}
{{- define "rollbook.preflightNumbers" -}}
{{- $times := dict "ms" 0.001 "s" 1.0 "m" 60.0 "h" 3600.0 -}}
{{- $heartbeat := include "rollbook.amount" (list .Values.registry.beatInterval $times) | float64 -}}
{{- $unhealthy := include "rollbook.amount" (list .Values.registry.unhealthyAfter $times) | float64 -}}
{{- $remove := include "rollbook.amount" (list .Values.registry.removeAfter $times) | float64 -}}
{{- if or (ge $heartbeat $unhealthy) (gt $unhealthy $remove) -}}
{{- fail (printf "\n\nregistry.beatInterval (%s) must be less than registry.unhealthyAfter (%s), which must not exceed registry.removeAfter (%s). Adjust the three values together." .Values.registry.beatInterval .Values.registry.unhealthyAfter .Values.registry.removeAfter) -}}
{{- end -}}
{{- $interval := (include "rollbook.backupValues" . | fromJson).interval -}}
{{- if gt (include "rollbook.amount" (list $interval (merge (dict "d" 86400.0) $times)) | float64) 2678400.0 -}}
{{- fail (printf "\n\ninvalid backups.interval %s: must be at most 31d." $interval) -}}
{{- end -}}
{{- $units := include "rollbook.units" . | fromJson -}}
{{- $limits := .Values.sidecar.resources.limits | default dict -}}
{{- range $resource, $request := .Values.sidecar.resources.requests -}}
{{- $limit := get $limits $resource -}}
{{- if and $limit $request (gt (include "rollbook.amount" (list $request $units) | float64) (include "rollbook.amount" (list $limit $units) | float64)) -}}
{{- fail (printf "\n\nsidecar.resources.requests.%s (%v) exceeds sidecar.resources.limits.%s (%v), so Kubernetes would reject every pod that has a sidecar. Lower the request or raise the limit." $resource $request $resource $limit) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The multiplier for each Kubernetes quantity suffix, as JSON. */}}
{{- define "rollbook.units" -}}
{{- dict "" 1.0 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 "Ki" 1024.0 "Mi" 1048576.0 "Gi" 1073741824.0 "Ti" 1099511627776.0 "Pi" 1125899906842624.0 "Ei" 1152921504606846976.0 | toJson -}}
{{- end -}}

{{/*
Converts a quantity or duration to a number.
Argument: (list "1.5Gi" units), where units maps each suffix to its multiplier.
*/}}
{{- define "rollbook.amount" -}}
{{- $text := toString (first .) -}}
{{- mulf (regexFind "^[0-9.]+(e[+-]?[0-9]+)?" $text | float64) (get (last .) (regexFind "[A-Za-z]*$" $text)) -}}
{{- end -}}

{{/* Validates the etcd settings. Multiple replicas need exactly one shared store for durable records. */}}
{{- define "rollbook.preflightStore" -}}
{{- $etcd := .Values.store.etcd -}}
{{- if and .Values.etcd.enabled $etcd.endpoints -}}
{{- fail "\n\netcd.enabled and store.etcd.endpoints are both set. To use your external etcd, set etcd.enabled=false. To use the bundled etcd, remove store.etcd.endpoints." -}}
{{- end -}}
{{- if and .Values.store.required (gt (int .Values.registry.replicas) 1) (not .Values.etcd.enabled) (not $etcd.endpoints) -}}
{{- fail (printf "\n\nregistry.replicas is %d, but no etcd is configured. Multiple replicas need etcd to store durable records (persistent instances, overrides, service settings, namespaces, and users). Set etcd.enabled=true to install the bundled etcd, as values-ha.yaml does, or list the members of an external etcd in store.etcd.endpoints. If you need only ephemeral instances, set store.required=false. Writes of durable records will then return 501." (int .Values.registry.replicas)) -}}
{{- end -}}
{{- if and (eq (include "rollbook.backupComponent" .) "backups") (not .Values.etcd.enabled) (not $etcd.endpoints) -}}
{{- fail "\n\nbackups.enabled is true, but there is nothing to back up, because multiple replicas cannot store durable records without etcd. Set etcd.enabled=true or backups.enabled=false." -}}
{{- end -}}
{{- if and .Values.etcd.enabled (eq (mod (int .Values.etcd.replicas) 2) 0) -}}
{{- fail (printf "\n\ninvalid etcd.replicas %d: must be 1, 3, or 5. An even number of members does not improve fault tolerance." (int .Values.etcd.replicas)) -}}
{{- end -}}
{{- if $etcd.moveBack -}}
{{- if not (or .Values.etcd.enabled $etcd.endpoints) -}}
{{- fail "\n\nstore.etcd.moveBack is true, but no etcd is configured to read the durable records from. Keep your etcd settings for the upgrade that moves the records, and remove them together with store.etcd.moveBack afterward." -}}
{{- end -}}
{{- if or (gt (int .Values.registry.replicas) 1) (not .Values.registry.persistence.enabled) -}}
{{- fail "\n\nstore.etcd.moveBack requires registry.replicas=1 and registry.persistence.enabled=true, because it moves the durable records to a SQLite database on the registry's volume. See docs/guides/change-topology.md." -}}
{{- end -}}
{{- end -}}
{{- if and $etcd.login.user (not $etcd.login.existingSecret) -}}
{{- fail "\n\nstore.etcd.login.user requires a password. Set store.etcd.login.existingSecret to the name of a Secret that contains it." -}}
{{- end -}}
{{- if and $etcd.tls.clientCertificate (not $etcd.tls.existingSecret) -}}
{{- fail "\n\nstore.etcd.tls.clientCertificate requires a certificate. Set store.etcd.tls.existingSecret to the name of a Secret that contains tls.crt and tls.key." -}}
{{- end -}}
{{- end -}}

{{/*
Rejects upgrades that would lose data. These checks need access to the cluster, so `helm template` and Argo CD
skip them. See docs/guides/high-availability.md for the safe procedures.
*/}}
{{- define "rollbook.preflightUpgrade" -}}
{{- $name := include "rollbook.fullname" . -}}
{{- $wanted := int .Values.registry.replicas -}}
{{- $registry := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-registry" $name) -}}
{{- $wantsEtcd := include "rollbook.etcdEndpoints" . | fromJsonArray -}}
{{- $usesEtcd := false -}}
{{- $movedBack := false -}}
{{- if $registry -}}
{{- range (first $registry.spec.template.spec.containers).env -}}
{{- if eq .name "ROLLBOOK_ETCD_ENDPOINTS" -}}{{- $usesEtcd = true -}}{{- end -}}
{{- end -}}
{{- range $registry.spec.template.spec.initContainers -}}
{{- if has "move-back" (.args | default list) -}}{{- $movedBack = true -}}{{- end -}}
{{- end -}}
{{- $rolledBack := and (not $usesEtcd) (not $registry.spec.volumeClaimTemplates) (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-records-moved" $name)) -}}
{{- if and $rolledBack (not $wantsEtcd) (not .Values.store.etcd.moved) -}}
{{- fail "\n\nThe durable records are stored in etcd, but the release was rolled back to a revision without it. Upgrade with your etcd settings and registry.replicas=1, or roll back to the last revision that used etcd. To start without the records, set store.etcd.moved=true for this upgrade." -}}
{{- end -}}
{{- if and $movedBack (not $wantsEtcd) (not .Values.store.etcd.moved) (or (ne $registry.status.currentRevision $registry.status.updateRevision) (not $registry.status.readyReplicas)) -}}
{{- fail (printf "\n\nThe durable records have not been moved back to SQLite yet, so etcd is still needed. Check the progress of the move, and upgrade again once the registry is ready:\n\n  kubectl --namespace %s logs %s-registry-0 -c records\n" .Release.Namespace $name) -}}
{{- end -}}
{{- $there := int $registry.spec.replicas -}}
{{- $peers := "" -}}
{{- range (first $registry.spec.template.spec.containers).args -}}
{{- if hasPrefix "--peers=" . -}}{{- $peers = . -}}{{- end -}}
{{- end -}}
{{- if and (eq $there 1) (gt $wanted 1) -}}
{{- if not $peers -}}
{{- $records := "" -}}
{{- if not (or $registry.spec.volumeClaimTemplates $rolledBack) -}}
{{- $inside := printf "%s-registry-0 -c registry -- rollbook-records" $name -}}
{{- $records = printf " The registry has no persistent volume, so the first upgrade will delete its durable records. Export them beforehand:\n\n  kubectl --namespace %s exec %s export > records\n\nImport them after the first upgrade:\n\n  kubectl --namespace %s exec -i %s import --overwrite < records\n" .Release.Namespace $inside .Release.Namespace $inside -}}
{{- end -}}
{{- fail (printf "\n\nThe running registry does not have replication enabled, so new replicas would start without its data. Scale up in two steps: first upgrade with the same values plus --set registry.replicas=1 --wait, and then upgrade with registry.replicas=%d.%s" $wanted $records) -}}
{{- end -}}
{{- if and $movedBack $wantsEtcd -}}
{{- fail (printf "\n\nThe durable records are stored in SQLite, so new replicas would start with outdated records from etcd. First upgrade with the same values plus --set registry.replicas=1 --wait, and then upgrade with registry.replicas=%d." $wanted) -}}
{{- end -}}
{{- if ne $registry.status.currentRevision $registry.status.updateRevision -}}
{{- fail (printf "\n\nThe rollout that enables replication has not finished. Wait for it, and then upgrade again:\n\n  kubectl --namespace %s rollout status statefulset/%s-registry\n" .Release.Namespace $name) -}}
{{- end -}}
{{- end -}}
{{- if and (gt $there 1) (eq $wanted 1) -}}
{{- fail (printf "\n\nThe registry has %d replicas, and upgrading directly to one would stop all of them at the same time. Scale it down first by upgrading with your current values (including registry.replicas=%d) plus --set registry.scaleDown=true --wait. Once the other replicas have terminated, upgrade with registry.replicas=1 and without registry.scaleDown." $there $there) -}}
{{- end -}}
{{- if and $usesEtcd (not $wantsEtcd) $registry.spec.volumeClaimTemplates .Values.registry.persistence.enabled (not .Values.store.etcd.moved) -}}
{{- fail "\n\nThe durable records are stored in etcd, but these values configure no etcd. Move the records back to SQLite first: upgrade with your etcd settings plus --set registry.replicas=1,store.etcd.moveBack=true --wait, as described in docs/guides/change-topology.md. If etcd is gone, set store.etcd.moved=true for this upgrade to continue with the registry's local copy." -}}
{{- end -}}
{{- include "rollbook.preflightEtcd" (dict "root" . "registry" $registry) -}}
{{- if or $usesEtcd $registry.spec.volumeClaimTemplates -}}
{{- include "rollbook.preflightEncryption" (dict "root" . "registry" $registry) -}}
{{- end -}}
{{- $bound := false -}}
{{- range (first $registry.spec.template.spec.containers).args -}}
{{- if hasPrefix "--kubernetes-namespaces=" . -}}{{- $bound = true -}}{{- end -}}
{{- end -}}
{{- $rules := .Values.kubernetesNamespaces -}}
{{- if and .Values.webhook.enabled $rules (not $bound) (not (or (has "*=public/*" $rules) (has "*=*/*" $rules))) -}}
{{- fail "\n\nThis upgrade adds the first kubernetesNamespaces rules. Running sidecars still register their pods in the Rollbook namespace public, which the new rules could deny, so those pods would be deregistered. First upgrade with \"*=public/*\" as the last rule. Then recreate the pods (kubectl rollout restart) and remove that rule." -}}
{{- end -}}
{{- if ne .Values.registry.persistence.enabled (not (empty $registry.spec.volumeClaimTemplates)) -}}
{{- $name = printf "%s-registry" $name -}}
{{- $claims := "" -}}
{{- if $registry.spec.volumeClaimTemplates -}}
{{- $claims = printf "\nFinally, delete the old volumes, so that their outdated records cannot be used again:\n\n  kubectl --namespace %s delete pvc -l app.kubernetes.io/instance=%s,app.kubernetes.io/component=registry\n" .Release.Namespace .Release.Name -}}
{{- end -}}
{{- if and $usesEtcd $wantsEtcd -}}
{{- fail (printf "\n\nregistry.persistence.enabled cannot be changed to %v in place, because the volume claims of a StatefulSet are immutable. The durable records are safe in etcd. Delete the StatefulSet and upgrade again. Sidecars serve cached data while the registry is down.\n\n  kubectl --namespace %s delete statefulset %s\n%s" .Values.registry.persistence.enabled .Release.Namespace $name $claims) -}}
{{- end -}}
{{- $inside := printf "%s-0 -c registry -- rollbook-records" $name -}}
{{- fail (printf "\n\nregistry.persistence.enabled cannot be changed to %v in place, because the volume claims of a StatefulSet are immutable. Export the durable records and delete the StatefulSet. Sidecars serve cached data while the registry is down.\n\n  kubectl --namespace %s exec %s export > records\n  kubectl --namespace %s delete statefulset %s\n\nThen upgrade again with --wait, and import the records:\n\n  kubectl --namespace %s exec -i %s import --replace < records\n%s" .Values.registry.persistence.enabled .Release.Namespace $inside .Release.Namespace $name .Release.Namespace $inside $claims) -}}
{{- end -}}
{{- end -}}
{{- $etcd := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-etcd" $name) -}}
{{- if $etcd -}}
{{- if and (not .Values.etcd.enabled) (not $movedBack) -}}
{{- fail (printf "\n\netcd.enabled is false, but the bundled etcd is still installed and holds the durable records. To keep them in SQLite, follow docs/guides/change-topology.md. To move them to another etcd, use a backup. Export them first, as described in docs/guides/backup-and-restore.md. Then delete etcd and upgrade again:\n\n  kubectl --namespace %s delete statefulset/%s-etcd\n" .Release.Namespace $name) -}}
{{- end -}}
{{- if and .Values.etcd.enabled (lt (int .Values.etcd.replicas) (int $etcd.spec.replicas)) -}}
{{- fail (printf "\n\netcd.replicas is %d, but the installed etcd has %d members. Scaling it down in place can cause it to lose quorum. To move to a smaller etcd cluster, follow docs/guides/change-topology.md." (int .Values.etcd.replicas) (int $etcd.spec.replicas)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
Rejects a switch to a different etcd cluster or key prefix. The new location would be empty, and some replicas
would keep writing to the old location until the rollout finished. "rollbook.preflightUpgrade" handles the
removal of the bundled etcd.

Argument: (dict "root" $ "registry" <the installed registry StatefulSet>)
*/}}
{{- define "rollbook.preflightEtcd" -}}
{{- $there := dict "ROLLBOOK_ETCD_ENDPOINTS" "" "ROLLBOOK_ETCD_PREFIX" "" -}}
{{- range (first .registry.spec.template.spec.containers).env -}}
{{- if hasKey $there .name -}}{{- $_ := set $there .name .value -}}{{- end -}}
{{- end -}}
{{- if and $there.ROLLBOOK_ETCD_ENDPOINTS (not .root.Values.store.etcd.moved) -}}
{{- $wanted := dict -}}
{{- range include "rollbook.etcdEnv" .root | fromYamlArray -}}{{- $_ := set $wanted .name .value -}}{{- end -}}
{{- $urls := splitList "," $wanted.ROLLBOOK_ETCD_ENDPOINTS -}}
{{- $same := false -}}
{{- range splitList "," $there.ROLLBOOK_ETCD_ENDPOINTS -}}
{{- if or (has . $urls) (hasPrefix (printf "https://%s-etcd-" (include "rollbook.fullname" $.root)) .) -}}{{- $same = true -}}{{- end -}}
{{- end -}}
{{- if not (and $same (eq $wanted.ROLLBOOK_ETCD_PREFIX $there.ROLLBOOK_ETCD_PREFIX)) -}}
{{- fail (printf "\n\nThe durable records are stored in etcd at %s (prefix %s), but these values configure %s (prefix %s). If this is the same etcd cluster at a new address, or if you are moving the records as described in docs/guides/change-topology.md, set store.etcd.moved=true for this upgrade." $there.ROLLBOOK_ETCD_ENDPOINTS $there.ROLLBOOK_ETCD_PREFIX (default "no etcd" $wanted.ROLLBOOK_ETCD_ENDPOINTS) $wanted.ROLLBOOK_ETCD_PREFIX) -}}
{{- end -}}
{{- end -}}
{{- end -}}

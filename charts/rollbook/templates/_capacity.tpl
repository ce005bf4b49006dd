{{/*
Fits the limits for configurations to the memory and storage of the registry and the bundled etcd.

Values that the user has not set are derived from the others. Values that are set and do not fit together are
rejected, but only if configurations are enabled. Few installations come close to the registry's limits for
instances and connections, so resources that are too small for those limits only cause a note.
*/}}

{{/*
Converts a Kubernetes quantity to a whole number of bytes. The result is 0 if the quantity is missing or
invalid, which Kubernetes itself reports.
*/}}
{{- define "rollbook.bytes" -}}
{{- $text := toString . -}}
{{- $number := regexFind "^[+-]?([0-9]+[.]?[0-9]*|[.][0-9]+)([eE][+-]?[0-9]{1,2})?" $text -}}
{{- $unit := get (include "rollbook.units" . | fromJson) (trimPrefix $number $text) -}}
{{- /* Cap the result at 1 PiB so that arithmetic on it cannot overflow. */ -}}
{{- mulf (float64 $number) (float64 $unit) | minf 1125899906842624 | maxf -1 | int64 -}}
{{- end -}}

{{/* Formats a number of bytes in MiB, rounding up. */}}
{{- define "rollbook.mebibytes" -}}
{{- div (add . 1048575) 1048576 }}Mi
{{- end -}}

{{/* The memory limit of a component in bytes, or 0 if it has none. Argument: .Values.registry */}}
{{- define "rollbook.memoryLimit" -}}
{{- include "rollbook.bytes" ((.resources | default dict).limits | default dict).memory -}}
{{- end -}}

{{/*
The bytes that the registry needs for its default limits on instances, services, metadata, and connections,
as a JSON object. The memory is the 1.3 GiB that `python -m benchmarks capacity` measures, plus a margin for
TLS, replication, and the kernel's socket buffers. The disk holds two snapshots while one replaces the other.
*/}}
{{- define "rollbook.discoveryNeeds" -}}
{{- dict "memory" (mul 2048 1048576) "disk" (mul 640 1048576) | toJson -}}
{{- end -}}

{{/*
The bytes that each resource needs, as a JSON object. docs/guides/sizing.md shows the results.
Argument: (dict "root" $ "size" <configs.maxSize in bytes>)
*/}}
{{- define "rollbook.capacityNeeds" -}}
{{- $mi := 1048576 -}}
{{- $size := int64 .size -}}
{{- /* Every configuration counts as at least 1 KiB toward the size. */ -}}
{{- $count := min (int64 .root.Values.configs.maxCount) (div $size 1024) -}}
{{- /* The idle process, the content, the bookkeeping for each configuration, and buffers. */ -}}
{{- $configs := add (mul 65 $mi) (div (mul $size 13) 10) (mul $count 1024) (min $size (mul 48 $mi)) -}}
{{- /* A fifth of the memory must remain for instances and connections, unless they cannot use that much. */ -}}
{{- $discovery := include "rollbook.discoveryNeeds" . | fromJson -}}
{{- $memory := add $configs (min (div (add $configs 3) 4) $discovery.memory) -}}
{{- if eq (include "rollbook.backupComponent" .root) "registry" -}}
{{- /* The process that makes a backup, and its bookkeeping for each configuration. */ -}}
{{- $memory = add $memory (mul 80 $mi) (mul $count 1536) -}}
{{- end -}}
{{- /* The content, a partly used page for each configuration, the write-ahead log, and small snapshots. */ -}}
{{- $disk := add (div (mul $size 14) 10) (mul $count 4096) (mul 64 $mi) -}}
{{- /*
The idle process and the Raft log, plus either the backlog of a watch or a defragmentation of typical
configurations. "rollbook.capacityNote" covers the worst case, which does not affect normal operation.
*/ -}}
{{- $etcdMemory := add (mul 288 $mi) (max (div (mul $size 135) 100) (mul 192 $mi)) -}}
{{- /* The write-ahead log, and the copy of the live data that a defragmentation writes. */ -}}
{{- $overhead := add (mul 384 $mi) (div (mul $size 3) 2) -}}
{{- $quota := max (mul $size 2) (mul 16 $mi) -}}
{{- dict "memory" $memory "disk" $disk "fullMemory" (add $configs $discovery.memory) "fullDisk" (add $disk $discovery.disk) "etcdMemory" $etcdMemory "quota" $quota "etcdOverhead" $overhead | toJson -}}
{{- end -}}

{{/*
The size in a component's volume claim template, which is immutable. If the value is empty, the size of the
installed StatefulSet or of a retained claim applies. Without access to the cluster, a new installation cannot
be told from one that has 1Gi volumes, and a larger size would make the upgrade of the latter fail.
Argument: (dict "root" $ "component" "registry")
*/}}
{{- define "rollbook.claimSize" -}}
{{- $size := (index .root.Values .component).persistence.size -}}
{{- if not $size -}}
{{- $namespace := .root.Release.Namespace -}}
{{- $name := printf "%s-%s" (include "rollbook.fullname" .root) .component -}}
{{- $claim := lookup "apps/v1" "StatefulSet" $namespace $name | dig "spec" "volumeClaimTemplates" list | first -}}
{{- $claim = $claim | default (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name)) -}}
{{- /* With access to the cluster, even an empty list is a non-empty object. */ -}}
{{- $new := ternary "1Gi" "2Gi" (empty (lookup "apps/v1" "StatefulSet" $namespace "")) -}}
{{- $size = dig "spec" "resources" "requests" "storage" $new $claim -}}
{{- end -}}
{{- $size -}}
{{- end -}}

{{/*
The capacity of a component's volumes in bytes. The size in a StatefulSet is immutable, so existing claims are
expanded directly, and their size then takes precedence. They are looked up only if the value is too small.
Argument: (dict "root" $ "component" "registry" "needed" <bytes>)
*/}}
{{- define "rollbook.volumeSize" -}}
{{- $values := index .root.Values .component -}}
{{- $size := include "rollbook.claimSize" . | include "rollbook.bytes" | int64 -}}
{{- if lt $size (int64 .needed) -}}
{{- $claimed := 0 -}}
{{- range $ordinal := until (int $values.replicas) -}}
{{- $name := printf "data-%s-%s-%d" (include "rollbook.fullname" $.root) $.component $ordinal -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.root.Release.Namespace $name | default dict -}}
{{- $one := dig "spec" "resources" "requests" "storage" 0 $claim | include "rollbook.bytes" | int64 -}}
{{- $claimed = ternary $one (min $claimed $one) (eq $ordinal 0) -}}
{{- end -}}
{{- $size = max $size $claimed -}}
{{- end -}}
{{- $size -}}
{{- end -}}

{{/*
The values that are too small for a size, as a JSON list of objects with the fields name, actual, and needed.
Argument: (dict "root" $ "size" <bytes> "limits" <the bytes available, keyed by value name>)
*/}}
{{- define "rollbook.capacityShortfalls" -}}
{{- $needs := include "rollbook.capacityNeeds" . | fromJson -}}
{{- $quota := max $needs.quota (get .limits "etcd.settings.quota-backend-bytes") -}}
{{- $needed := dict "registry.resources.limits.memory" $needs.memory "registry.dataSizeLimit" $needs.disk "registry.persistence.size" $needs.disk "etcd.resources.limits.memory" $needs.etcdMemory "etcd.settings.quota-backend-bytes" $needs.quota "etcd.persistence.size" (add $quota $needs.etcdOverhead) -}}
{{- $found := list -}}
{{- range $name, $actual := .limits -}}
{{- $bytes := get $needed $name | int64 -}}
{{- if and (gt (int64 $actual) 0) (lt (int64 $actual) $bytes) -}}
{{- $found = append $found (dict "name" $name "actual" $actual "needed" $bytes) -}}
{{- end -}}
{{- end -}}
{{- toJson $found -}}
{{- end -}}

{{/*
The resolved limits, as a JSON object:

  size           the value of --max-config-bytes
  largest        the largest size that fits, in whole MiB and up to the requested size
  shortfalls     the values that are too small for `size`
  dataSizeLimit  the size limit of the registry's emptyDir volume
  quota          etcd's quota if the chart derives it, and otherwise 0
*/}}
{{- define "rollbook.capacity" -}}
{{- $mi := 1048576 -}}
{{- $registry := .Values.registry -}}
{{- $derivesDisk := not $registry.dataSizeLimit -}}
{{- $result := dict "dataSizeLimit" (ternary "1Gi" $registry.dataSizeLimit $derivesDisk) "quota" 0 "shortfalls" list -}}
{{- if include "rollbook.configs" . -}}
{{- $given := toString .Values.configs.maxSize -}}
{{- $derivesSize := has $given (list "" "<nil>") -}}
{{- $size := ternary "512Mi" $given $derivesSize | include "rollbook.bytes" | int64 -}}
{{- $needs := include "rollbook.capacityNeeds" (dict "root" . "size" $size) | fromJson -}}

{{- $limits := dict "registry.resources.limits.memory" (include "rollbook.memoryLimit" $registry | int64) -}}
{{- if $registry.persistence.enabled -}}
{{- $_ := set $limits "registry.persistence.size" (include "rollbook.volumeSize" (dict "root" . "component" "registry" "needed" $needs.disk) | int64) -}}
{{- else if not $derivesDisk -}}
{{- $_ := set $limits "registry.dataSizeLimit" (include "rollbook.bytes" $result.dataSizeLimit | int64) -}}
{{- end -}}
{{- $quota := get (.Values.etcd.settings | default dict) "quota-backend-bytes" | include "rollbook.bytes" | int64 -}}
{{- if .Values.etcd.enabled -}}
{{- $_ := set $limits "etcd.resources.limits.memory" (include "rollbook.memoryLimit" .Values.etcd | int64) -}}
{{- $_ := set $limits "etcd.settings.quota-backend-bytes" $quota -}}
{{- $_ := set $limits "etcd.persistence.size" (include "rollbook.volumeSize" (dict "root" . "component" "etcd" "needed" (add (max $quota $needs.quota) $needs.etcdOverhead)) | int64) -}}
{{- end -}}

{{- $shortfalls := include "rollbook.capacityShortfalls" (dict "root" . "size" $size "limits" $limits) | fromJsonArray -}}
{{- if $shortfalls -}}
{{- /* Find the largest size that fits by bisection. */ -}}
{{- $fits := int64 0 -}}
{{- $exceeds := add (div $size $mi) 1 -}}
{{- range until 32 -}}
{{- if gt (sub $exceeds $fits) 1 -}}
{{- $middle := div (add $fits $exceeds) 2 -}}
{{- if include "rollbook.capacityShortfalls" (dict "root" $ "size" (mul $middle $mi) "limits" $limits) | fromJsonArray -}}
{{- $exceeds = $middle -}}
{{- else -}}
{{- $fits = $middle -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $_ := set $result "largest" $fits -}}
{{- if $derivesSize -}}
{{- /* A smaller limit would leave no room for a few large configurations and their history. */ -}}
{{- $size = mul (max $fits 8) $mi -}}
{{- $needs = include "rollbook.capacityNeeds" (dict "root" . "size" $size) | fromJson -}}
{{- $shortfalls = include "rollbook.capacityShortfalls" (dict "root" . "size" $size "limits" $limits) | fromJsonArray -}}
{{- end -}}
{{- end -}}
{{- $_ := set $result "size" $size -}}
{{- $_ := set $result "shortfalls" $shortfalls -}}

{{- if $derivesDisk -}}
{{- /* The limit reserves nothing, and exceeding it evicts the pod, so allow for the least efficient records. */ -}}
{{- $_ := set $result "dataSizeLimit" (max (add (mul $size 3) (mul 1024 $mi)) $needs.fullDisk | include "rollbook.mebibytes") -}}
{{- end -}}
{{- if and .Values.etcd.enabled (eq $quota 0) -}}
{{- $room := sub (get $limits "etcd.persistence.size") $needs.etcdOverhead -}}
{{- $_ := set $result "quota" (min $room (max (mul 2048 $mi) (mul $size 4))) -}}
{{- end -}}
{{- end -}}
{{- toJson $result -}}
{{- end -}}

{{/* The value of the registry's --max-config-bytes flag. */}}
{{- define "rollbook.maxConfigBytes" -}}
{{- (include "rollbook.capacity" . | fromJson).size | int64 -}}
{{- end -}}

{{/* The size limit of the registry's emptyDir volume. */}}
{{- define "rollbook.dataSizeLimit" -}}
{{- (include "rollbook.capacity" . | fromJson).dataSizeLimit -}}
{{- end -}}

{{/* The additional settings for the bundled etcd, as JSON. etcd accepts its quota only as a number. */}}
{{- define "rollbook.etcdSettings" -}}
{{- $settings := .Values.etcd.settings | default dict | deepCopy -}}
{{- $given := get $settings "quota-backend-bytes" | include "rollbook.bytes" | int64 -}}
{{- $derived := (include "rollbook.capacity" . | fromJson).quota | int64 -}}
{{- if ne $given 0 -}}
{{- $_ := set $settings "quota-backend-bytes" $given -}}
{{- else if and (gt $derived 0) (ne $derived 2147483648) -}}
{{- $_ := set $settings "quota-backend-bytes" $derived -}}
{{- end -}}
{{- toJson $settings -}}
{{- end -}}

{{/* Rejects limits that do not fit together, and lists the values that would fit. */}}
{{- define "rollbook.checkCapacity" -}}
{{- $capacity := include "rollbook.capacity" . | fromJson -}}
{{- if gt (int64 $capacity.size) 1099511627776 -}}
{{- fail (printf "\n\ninvalid configs.maxSize %v: must be at most 1Ti." .Values.configs.maxSize) -}}
{{- end -}}
{{- if $capacity.shortfalls -}}
{{- $text := printf "\n\nThe limits for configurations (configs.maxSize=%s, configs.maxCount=%d) do not fit in these resources:\n" (include "rollbook.mebibytes" $capacity.size) (int64 .Values.configs.maxCount) -}}
{{- $flags := "" -}}
{{- $volumes := "" -}}
{{- range $capacity.shortfalls -}}
{{- $needed := include "rollbook.mebibytes" .needed -}}
{{- $text = printf "%s\n  %s is %dMi, but must be at least %s" $text .name (div .actual 1048576) $needed -}}
{{- $flags = printf "%s --set %s=%s" $flags .name $needed -}}
{{- if hasSuffix ".persistence.size" .name -}}
{{- $component := trimSuffix ".persistence.size" .name -}}
{{- $volumes = printf "%s\n\n%s.persistence.size cannot be changed in an existing installation. Leave it as it is, and expand the PersistentVolumeClaims data-%s-%s-* to %s instead." $volumes $component (include "rollbook.fullname" $) $component $needed -}}
{{- end -}}
{{- end -}}
{{- $text = printf "%s\n\nTo raise them, add:\n\n %s%s" $text $flags $volumes -}}
{{- if gt (int64 $capacity.largest) 0 -}}
{{- $text = printf "%s\n\nTo keep them and store less, add:\n\n  --set configs.maxSize=%dMi" $text (int64 $capacity.largest) -}}
{{- else if .Values.etcd.enabled -}}
{{- /* A quota that is too large for the volume cannot be fixed by storing less. */ -}}
{{- if and $volumes (get (.Values.etcd.settings | default dict) "quota-backend-bytes") -}}
{{- $text = printf "%s\n\netcd's volume must also hold etcd.settings.quota-backend-bytes. To let the chart derive a quota that fits, add:\n\n  --set etcd.settings.quota-backend-bytes=0" $text -}}
{{- end -}}
{{- end -}}
{{- fail (printf "%s\n" $text) -}}
{{- end -}}
{{- end -}}

{{/* Paragraphs for NOTES.txt if the chart has lowered configs.maxSize, or if a resource could run out. */}}
{{- define "rollbook.capacityNote" -}}
{{- $capacity := include "rollbook.capacity" . | fromJson -}}
{{- if $capacity.largest }}

Configurations and their history are limited to {{ include "rollbook.mebibytes" $capacity.size }}, which is the most that fits in the memory limits
and volumes that you have set. Configurations that are already stored remain readable, but publishing fails
above that size. To see which values to raise, set configs.maxSize to the size that you need.
{{- end -}}
{{- $registry := .Values.registry -}}
{{- $needs := include "rollbook.capacityNeeds" (dict "root" . "size" (int64 $capacity.size)) | fromJson -}}
{{- $limit := include "rollbook.memoryLimit" $registry | int64 -}}
{{- $hasDefaultLimits := false -}}
{{- range list "--max-instances" "--max-metadata-bytes" "--max-connections" -}}
{{- if not (regexMatch (printf "%s[= ]" .) (join " " $registry.extraArgs)) -}}{{- $hasDefaultLimits = true -}}{{- end -}}
{{- end -}}
{{- if and $hasDefaultLimits (gt $limit 0) (lt $limit (int64 $needs.fullMemory)) }}

The default limits for instances, metadata, and connections allow more than fits in the registry memory limit
of {{ $registry.resources.limits.memory }}. If your installation could come close to those limits, lower them or set
registry.resources.limits.memory={{ include "rollbook.mebibytes" $needs.fullMemory }}.
{{- end -}}
{{- $volume := $capacity.dataSizeLimit -}}
{{- if $registry.persistence.enabled -}}
{{- $volume = include "rollbook.volumeSize" (dict "root" . "component" "registry" "needed" $needs.fullDisk) | include "rollbook.mebibytes" -}}
{{- end -}}
{{- if and $hasDefaultLimits (lt (include "rollbook.bytes" $volume | int64) (int64 $needs.fullDisk)) }}

If {{ if $capacity.size }}both configurations and instance metadata come close to their limits{{ else }}instance metadata comes close to its limit{{ end }}, the registry needs a larger volume
than {{ $volume }}. To rule that out, {{ if $registry.persistence.enabled }}expand its PersistentVolumeClaims to {{ else }}set registry.dataSizeLimit={{ end }}{{ include "rollbook.mebibytes" $needs.fullDisk }}.
{{- end -}}
{{- $memory := include "rollbook.memoryLimit" .Values.etcd | int64 -}}
{{- $advised := add (mul 288 1048576) (div (mul (int64 $capacity.size) 27) 10) -}}
{{- if and .Values.etcd.enabled $capacity.size (gt $memory 0) (lt $memory $advised) }}

If most of your configurations are larger than 50 KB, an etcd member could run out of memory while it is being
defragmented. To rule that out, set etcd.resources.limits.memory={{ include "rollbook.mebibytes" $advised }}.
{{- end -}}
{{- end -}}

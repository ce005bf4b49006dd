{{- $about := dict "root" $ "component" "webhook" -}}
{{- if .Values.webhook.enabled -}}
# The webhook sets caBundle at runtime. The chart omits the field so that upgrades do not overwrite it.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: {{ include "rollbook.clusterName" (dict "root" $ "part" "webhook") }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
webhooks:
  - name: inject.rollbook.io
    {{- include "rollbook.webhookEntry" . }}
    # A webhook outage must not block registration. The operator registers pods that start without a sidecar.
    failurePolicy: Ignore
    # Call the webhook only for pods with an annotation whose prefix is Rollbook's, or may be a typo for it.
    matchConditions:
      - name: annotated
        expression: >-
          has(object.metadata.annotations) &&
          object.metadata.annotations.exists(key, key.matches('(?i)^[^/]*(rol.?.?b|l.?book|roll.?ook)'))
          {{- /* `kubectl debug --copy-to` keeps the sidecar, but drops the annotation that holds its CAs. */}}
          {{- if include "rollbook.tlsAuthority" . }}
          || object.spec.?initContainers.orValue([]).exists(container, container.name == 'rollbook-sidecar')
          {{- end }}
  {{- if ne .Values.webhook.configsFailurePolicy "Ignore" }}
  # Entries are evaluated in order, so these match only if the call above did not inject a sidecar. They call
  # the webhook again, and the pod is rejected if that fails. The rejection quotes the entry's name.
  {{- range $annotation, $name := dict "configs" "configs-require-webhook" "nacos-client" "nacos-clients-require-webhook" }}
  - name: {{ $name }}.rollbook.io
    {{- include "rollbook.webhookEntry" $ }}
    failurePolicy: Fail
    matchConditions:
      - name: requests-{{ $annotation }}
        expression: >-
          object.metadata.?annotations[?'rollbook.io/{{ $annotation }}'].orValue('').matches('[^,[:space:]]')
      - name: has-no-sidecar
        expression: >-
          !(object.spec.?initContainers.orValue([]) + object.spec.?containers.orValue([]))
          .exists(container, container.name == 'rollbook-sidecar')
      # These pods never receive a sidecar, and the webhook itself may depend on them, as on a network plugin.
      - name: accepts-sidecar
        expression: >-
          object.metadata.?annotations[?'rollbook.io/inject'].orValue('').trim() != 'false' &&
          !object.metadata.?annotations[?'kubernetes.io/config.mirror'].hasValue() &&
          !object.spec.?hostNetwork.orValue(false)
      - name: not-part-of-rollbook
        expression: >-
          object.metadata.?labels[?'app.kubernetes.io/part-of'].orValue('') != 'rollbook'
  {{- end }}
  {{- end }}
  # A rollback reapplies the backup claim's original size, which Kubernetes would reject after an expansion.
  # The entry exists even while backups are disabled, because Helm applies claims before webhook configurations.
  - name: backup-claim.rollbook.io
    {{- include "rollbook.webhookCall" $ }}
    failurePolicy: Ignore
    rules:
      - apiGroups: [""]
        apiVersions: ["v1"]
        operations: ["UPDATE"]
        resources: ["persistentvolumeclaims"]
        scope: Namespaced
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ $.Release.Namespace | quote }}
    objectSelector:
      matchLabels:
        app.kubernetes.io/component: backups
    # The claim has no instance label, so its name identifies the release.
    matchConditions:
      - name: this-release
        expression: object.metadata.name == '{{ include "rollbook.fullname" . }}-backups'
{{- end }}

{{- /* The fields that all entries share. */}}
{{- define "rollbook.webhookCall" }}
    admissionReviewVersions: ["v1"]
    clientConfig:
      service:
        namespace: {{ .Release.Namespace }}
        name: {{ include "rollbook.fullname" . }}-webhook
        port: 443
        path: /mutate
    timeoutSeconds: {{ .Values.webhook.timeoutSeconds }}
    sideEffects: None
{{- end }}

{{- /* The fields that both entries for pods share. */}}
{{- define "rollbook.webhookEntry" }}
    {{- include "rollbook.webhookCall" . }}
    rules:
      - apiGroups: [""]
        apiVersions: ["v1"]
        operations: ["CREATE"]
        resources: ["pods"]
        scope: Namespaced
    # Run again if a later webhook modifies the pod, because it may have added containers.
    reinvocationPolicy: IfNeeded
    matchPolicy: Equivalent
    namespaceSelector:
      {{- with .Values.webhook.namespaceSelector.matchLabels }}
      matchLabels:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      matchExpressions:
        - key: rollbook.io/inject
          operator: NotIn
          values: ["false"]
        {{- with include "rollbook.excludedNamespaces" . | fromJsonArray }}
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values:
            {{- toYaml . | nindent 12 }}
        {{- end }}
        {{- with .Values.webhook.namespaceSelector.matchExpressions }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- with .Values.webhook.objectSelector }}
    objectSelector:
      {{- toYaml . | nindent 6 }}
    {{- end }}
{{- end }}

{{- $about := dict "root" $ "component" "webhook" -}}
{{- if .Values.webhook.enabled -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "rollbook.fullname" . }}-webhook
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
spec:
  replicas: {{ .Values.webhook.replicas }}
  # Keep the webhook available throughout a rollout, because pods created while it is down start without a
  # sidecar or are rejected.
  strategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      {{- include "rollbook.selectorLabels" $about | nindent 6 }}
  template:
    metadata:
      {{- include "rollbook.podMetadata" $about | nindent 6 }}
    spec:
      {{- include "rollbook.pod" $about | nindent 6 }}
      containers:
        - name: webhook
          image: {{ include "rollbook.image" (dict "root" $ "image" .Values.operator.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["rollbook-webhook"]
          args:
            - --sidecar-image={{ include "rollbook.image" (dict "root" $ "image" .Values.sidecar.image) }}
            - --sidecar-image-pull-policy={{ .Values.image.pullPolicy }}
            - --sidecar-registry={{ include "rollbook.registryAddress" . }}
            {{- if include "rollbook.tlsAuthority" . }}
            - --sidecar-registry-ca=/etc/rollbook/tls/ca.crt
            {{- end }}
            - {{ printf "--sidecar-resources=%s" (toJson .Values.sidecar.resources) | quote }}
            {{- with include "rollbook.sidecarSettings" . }}
            - {{ printf "--sidecar-settings=%s" . | quote }}
            {{- end }}
            {{- with .Values.sidecar.imagePullSecrets }}
            - --sidecar-image-pull-secrets={{ join "," . }}
            {{- end }}
            {{- if .Values.sidecar.podMonitor.enabled }}
            - --sidecar-metrics=true
            {{- end }}
            - --audience={{ .Values.audience }}
            {{- with include "rollbook.namespaceRules" . }}
            {{- /* Without authentication, the registry permits every namespace, so the webhook must too. */}}
            - {{ printf "--kubernetes-namespaces=%s%s" . (ternary ",*=*/*" "" (eq $.Values.registry.auth "none")) | quote }}
            {{- end }}
            {{- with .Values.nacosNamespaceAliases }}
            - {{ printf "--nacos-namespace-aliases=%s" (join "," .) | quote }}
            {{- end }}
            - --configs={{ eq (include "rollbook.configs" .) "true" }}
            - --service-name={{ include "rollbook.fullname" . }}-webhook
            - --configuration-name={{ include "rollbook.clusterName" (dict "root" $ "part" "webhook") }}
            - --secret-name={{ include "rollbook.webhookSecret" . }}
            {{- if include "rollbook.webhookProvided" . }}
            - --certificate=provided
            {{- end }}
            - --https-port=9443
            - --health-port=8081
            - --log-level={{ .Values.logLevel }}
            - --log-format={{ .Values.logFormat }}
            {{- range .Values.webhook.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            - name: ROLLBOOK_KEEP_DUBBO_ADDRESSES
              value: {{ .Values.keepDubboAddresses | default false | quote }}
            {{- with .Values.replacedNacosServers }}
            - name: ROLLBOOK_REPLACED_NACOS_SERVERS
              value: {{ join "," . | quote }}
            {{- end }}
            {{- if include "rollbook.tlsAuthority" . }}
            - name: ROLLBOOK_CA_CONFIG_MAP
              value: {{ include "rollbook.trustedCas" . }}
            {{- end }}
            {{- with .Values.webhook.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: https
              containerPort: 9443
            - name: health
              containerPort: 8081
          startupProbe:
            httpGet:
              path: /healthz
              port: health
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 60
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          livenessProbe:
            httpGet:
              path: /healthz
              port: health
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          {{- if .Values.webhook.drainSeconds }}
          # The API server does not signal when it has stopped calling this pod, so wait for a fixed time.
          lifecycle:
            preStop:
              sleep:
                seconds: {{ .Values.webhook.drainSeconds }}
          {{- end }}
          resources:
            {{- toYaml .Values.webhook.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          {{- if or (include "rollbook.tlsAuthority" .) .Values.webhook.extraVolumeMounts }}
          volumeMounts:
            {{- if include "rollbook.tlsAuthority" . }}
            {{- include "rollbook.tlsMount" . | nindent 12 }}
            {{- end }}
            {{- with .Values.webhook.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
      {{- if or (include "rollbook.tlsAuthority" .) .Values.webhook.extraVolumes }}
      volumes:
        {{- if include "rollbook.tlsAuthority" . }}
        {{- include "rollbook.tlsClientVolume" . | nindent 8 }}
        {{- end }}
        {{- with .Values.webhook.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}

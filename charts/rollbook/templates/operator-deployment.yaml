{{- $about := dict "root" $ "component" "operator" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "rollbook.fullname" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  # Only the holder of the Lease is active. Start the new pod first, so that it can take over as soon as the
  # old pod releases the Lease.
  strategy:
    type: RollingUpdate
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
        - name: operator
          image: {{ include "rollbook.image" (dict "root" $ "image" .Values.operator.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --registry={{ include "rollbook.registryAddress" . }}
            {{- if include "rollbook.tlsAuthority" . }}
            - --registry-ca=/etc/rollbook/tls/ca.crt
            {{- end }}
            - --token-file=/var/run/secrets/rollbook/token
            {{- with include "rollbook.namespaceRules" . }}
            - {{ printf "--kubernetes-namespaces=%s" . | quote }}
            {{- end }}
            {{- if include "rollbook.configs" . }}
            - --configs=true
            {{- end }}
            {{- if .Values.endpointSlices.enabled }}
            - --endpoint-slices=true
            {{- with .Values.endpointSlices.namespaces }}
            - {{ printf "--endpoint-slices-namespaces=%s" (join "," .) | quote }}
            {{- end }}
            {{- with .Values.endpointSlices.networks }}
            - {{ printf "--endpoint-slices-networks=%s" (join "," .) | quote }}
            {{- end }}
            {{- end }}
            - --lease-name={{ include "rollbook.fullname" . }}-operator
            - --health-port=8080
            - --log-level={{ .Values.logLevel }}
            - --log-format={{ .Values.logFormat }}
            {{- range .Values.operator.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          # Configure the `rollbook` CLI for use with `kubectl exec`. The operator's token allows it to make
          # changes, such as taking instances offline.
          env:
            {{- include "rollbook.commandLineEnv" . | nindent 12 }}
            - name: ROLLBOOK_TOKEN_FILE
              value: /var/run/secrets/rollbook/token
            - name: ROLLBOOK_SAVED_SPLITS_MAP
              value: {{ include "rollbook.fullname" . }}-saved-splits
            {{- if include "rollbook.tlsAuthority" . }}
            - name: ROLLBOOK_REGISTRY_CA
              value: /etc/rollbook/tls/ca.crt
            - name: ROLLBOOK_CA_SECRET
              value: {{ include "rollbook.tlsSecret" . | quote }}
            - name: ROLLBOOK_CA_SECRET_KEY
              value: {{ include "rollbook.caKey" . | quote }}
            - name: ROLLBOOK_CA_CONFIG_MAP
              value: {{ include "rollbook.trustedCas" . }}
            - name: ROLLBOOK_REGISTRY_SELECTOR
              {{- $labels := include "rollbook.selectorLabels" (dict "root" $ "component" "registry") | fromYaml }}
              {{- $terms := list }}
              {{- range $name, $value := $labels }}
              {{- $terms = append $terms (printf "%s=%v" $name $value) }}
              {{- end }}
              value: {{ join "," $terms | quote }}
            {{- end }}
            {{- if not .Values.store.etcd.endpoints }}
            # No other cluster shares this registry's store, so the operator can take it over after a restore.
            - name: ROLLBOOK_LOCAL_REGISTRY
              value: {{ include "rollbook.registryAddress" . }}
            {{- end }}
            {{- if not .Values.webhook.enabled }}
            - name: ROLLBOOK_EXPECT_SIDECARS
              value: "false"
            {{- end }}
            {{- with .Values.operator.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: health
              containerPort: 8080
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
          resources:
            {{- toYaml .Values.operator.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - name: rollbook-token
              mountPath: /var/run/secrets/rollbook
              readOnly: true
            {{- if include "rollbook.tlsAuthority" . }}
            {{- include "rollbook.tlsMount" . | nindent 12 }}
            {{- end }}
            {{- with .Values.operator.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        # The operator authenticates to the registry with this token. Its audience makes it invalid anywhere
        # else.
        - name: rollbook-token
          projected:
            sources:
              - serviceAccountToken:
                  path: token
                  audience: {{ .Values.audience }}
                  expirationSeconds: 3600
        {{- if include "rollbook.tlsAuthority" . }}
        {{- include "rollbook.trustedCasVolume" . | nindent 8 }}
        {{- end }}
        {{- with .Values.operator.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}

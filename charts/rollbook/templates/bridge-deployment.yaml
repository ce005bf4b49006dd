{{- $about := dict "root" $ "component" "bridge" -}}
{{- if .Values.bridge.enabled -}}
{{- $bridge := .Values.bridge -}}
{{- $remote := $bridge.remote -}}
{{- $configs := list -}}
{{- range $namespace, $direction := $bridge.configs -}}
{{- $configs = append $configs (printf "%s=%s" $namespace $direction) -}}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "rollbook.fullname" . }}-bridge
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
spec:
  replicas: {{ $bridge.replicas }}
  # A copied instance exists as long as any replica publishes it. A new replica becomes ready once it has
  # published everything, and only then can an old replica stop.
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
        - name: bridge
          image: {{ include "rollbook.image" (dict "root" $ "image" .Values.registry.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["rollbook-bridge"]
          args:
            - --registry={{ include "rollbook.registryAddress" . }}
            {{- if include "rollbook.tlsAuthority" . }}
            - --registry-ca=/etc/rollbook/tls/ca.crt
            {{- end }}
            - --token-file=/var/run/secrets/rollbook/token
            - --name={{ $bridge.name }}
            - {{ printf "--remote=%s" (join "," $remote.addresses) | quote }}
            {{- with $remote.name }}
            - --remote-name={{ . }}
            {{- end }}
            {{- with $remote.grpcPort }}
            - --remote-grpc-port={{ . }}
            {{- end }}
            {{- if $remote.credentials.existingSecret }}
            - --remote-credentials-file=/etc/rollbook/remote-credentials/credentials
            {{- end }}
            {{- if $remote.tls.existingSecret }}
            - --remote-ca-file=/etc/rollbook/remote-tls/ca.crt
            {{- end }}
            - --namespaces={{ join "," $bridge.namespaces }}
            - --direction={{ $bridge.direction }}
            {{- with $bridge.services }}
            - {{ printf "--services=%s" (join "," .) | quote }}
            {{- end }}
            {{- with $configs }}
            - --configs={{ join "," . }}
            {{- end }}
            - --keep-for={{ $bridge.keepFor }}
            - --port=8080
            - --log-level={{ .Values.logLevel }}
            - --log-format={{ .Values.logFormat }}
            {{- range $bridge.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          {{- with $bridge.extraEnv }}
          env:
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
            {{- toYaml $bridge.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - name: rollbook-token
              mountPath: /var/run/secrets/rollbook
              readOnly: true
            {{- if include "rollbook.tlsAuthority" . }}
            {{- include "rollbook.tlsMount" . | nindent 12 }}
            {{- end }}
            {{- range $name := list "credentials" "tls" }}
            {{- if (index $remote $name).existingSecret }}
            - name: remote-{{ $name }}
              mountPath: /etc/rollbook/remote-{{ $name }}
              readOnly: true
            {{- end }}
            {{- end }}
      volumes:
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
        {{- range $name, $path := dict "credentials" "credentials" "tls" "ca.crt" }}
        {{- $secret := index $remote $name }}
        {{- if $secret.existingSecret }}
        - name: remote-{{ $name }}
          secret:
            secretName: {{ $secret.existingSecret }}
            items:
              - key: {{ $secret.key | quote }}
                path: {{ $path }}
        {{- end }}
        {{- end }}
{{- end }}

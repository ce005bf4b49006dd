{{- $about := dict "root" $ "component" "backups" "like" "registry" -}}
{{- $keys := .Values.store.encryption.existingSecret -}}
{{- if eq (include "rollbook.backupComponent" .) "backups" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "rollbook.fullname" . }}-backups
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
spec:
  replicas: 1
  # A new pod on another node could not attach the volume until the old pod has released it.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "rollbook.selectorLabels" $about | nindent 6 }}
  template:
    metadata:
      {{- include "rollbook.podMetadata" $about | nindent 6 }}
    spec:
      {{- include "rollbook.pod" $about | nindent 6 }}
      {{- if .Values.etcd.enabled }}
      initContainers:
        {{- include "rollbook.etcdCertificateContainer" . | nindent 8 }}
      {{- end }}
      containers:
        - name: backups
          image: {{ include "rollbook.image" (dict "root" $ "image" .Values.registry.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["rollbook-records"]
          args:
            - schedule-backups
            # An empty host means all IPv4 and IPv6 addresses.
            - --host=
            - --port=8080
            - --log-format={{ .Values.logFormat }}
          env:
            {{- include "rollbook.backupEnv" . | nindent 12 }}
            # An import from a pipe buffers its input here.
            - name: ROLLBOOK_DATA_DIR
              value: /backups
            {{- include "rollbook.etcdEnv" . | nindent 12 }}
            {{- if $keys }}
            {{- include "rollbook.encryptionEnv" . | nindent 12 }}
            {{- end }}
            {{- with .Values.registry.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: status
              containerPort: 8080
          startupProbe:
            httpGet:
              path: /status
              port: status
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /status
              port: status
            periodSeconds: 30
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: /status
              port: status
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- include "rollbook.registryResources" (dict "root" $) | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            {{- include "rollbook.backupMount" . | nindent 12 }}
            {{- if $keys }}
            {{- include "rollbook.encryptionMount" . | nindent 12 }}
            {{- end }}
            {{- with include "rollbook.etcdMounts" . }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- with .Values.registry.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "rollbook.backupVolume" . | nindent 8 }}
        {{- if $keys }}
        {{- include "rollbook.encryptionVolume" . | nindent 8 }}
        {{- end }}
        {{- if .Values.etcd.enabled }}
        {{- include "rollbook.peerSecretVolume" . | nindent 8 }}
        {{- end }}
        {{- with include "rollbook.etcdVolumes" . }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- with .Values.registry.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}

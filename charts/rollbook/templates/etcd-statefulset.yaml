{{- $about := dict "root" $ "component" "etcd" -}}
{{- if .Values.etcd.enabled -}}
{{- $name := printf "%s-etcd" (include "rollbook.fullname" .) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rollbook.labels" $about | nindent 4 }}
spec:
  replicas: {{ .Values.etcd.replicas }}
  serviceName: {{ $name }}
  # Start all members in parallel, because no member becomes ready without a quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "rollbook.selectorLabels" $about | nindent 6 }}
  template:
    metadata:
      {{- include "rollbook.podMetadata" $about | nindent 6 }}
    spec:
      {{- include "rollbook.pod" $about | nindent 6 }}
      initContainers:
        # Generates the member's certificates and adds it to the etcd cluster. A member that has lost its
        # volume rejoins as a new member.
        - name: member
          image: {{ include "rollbook.image" (dict "root" $ "image" .Values.registry.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["rollbook-etcd"]
          args:
            - member
            - /etc/etcd
            - --peer-secret-file=/etc/rollbook/peers/secret
            - --data-dir=/var/lib/etcd/data
            - --hosts={{ $name }}-{ordinal}.{{ $name }}
            - --members={{ .Values.etcd.replicas }}
            - --ordinal=$(ORDINAL)
            - {{ printf "--settings=%s" (include "rollbook.etcdSettings" .) | quote }}
          env:
            - name: ORDINAL
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          resources:
            {{- toYaml .Values.etcd.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/etcd
            - name: configuration
              mountPath: /etc/etcd
            - name: peers
              mountPath: /etc/rollbook/peers
              readOnly: true
      containers:
        - name: etcd
          image: {{ include "rollbook.image" (dict "root" $ "image" .Values.etcd.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["/usr/local/bin/etcd"]
          args: ["--config-file=/etc/etcd/etcd.json"]
          env:
            {{- $memory := include "rollbook.memoryLimit" .Values.etcd | int64 }}
            {{- if gt $memory 0 }}
            # Go ignores the container's memory limit, and would let the heap grow to twice its live size.
            - name: GOMEMLIMIT
              value: {{ div (mul $memory 3) 4 | quote }}
            {{- end }}
            # Configure `etcdctl` for use with `kubectl exec`.
            - name: ETCDCTL_ENDPOINTS
              value: https://127.0.0.1:2379
            - name: ETCDCTL_CACERT
              value: /etc/etcd/ca.crt
            - name: ETCDCTL_CERT
              value: /etc/etcd/tls.crt
            - name: ETCDCTL_KEY
              value: /etc/etcd/tls.key
          ports:
            - name: client
              containerPort: 2379
            - name: peer
              containerPort: 2380
            - name: metrics
              containerPort: 2381
          # A member is live if it responds, but ready only if it is part of a quorum. A rollout therefore
          # waits for each member to rejoin before it restarts the next.
          startupProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml .Values.etcd.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/etcd
            - name: configuration
              mountPath: /etc/etcd
              readOnly: true
      volumes:
        - name: configuration
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        {{- include "rollbook.peerSecretVolume" . | nindent 8 }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .Values.etcd.persistence.whenDeleted }}
    whenScaled: Retain
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "rollbook.selectorLabels" $about | nindent 10 }}
      spec:
        accessModes:
          {{- toYaml .Values.etcd.persistence.accessModes | nindent 10 }}
        {{- with .Values.etcd.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.etcd.persistence.size }}
{{- end }}

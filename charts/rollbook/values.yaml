# Default values for the Rollbook chart.
#
# docs/reference/chart-values.md is generated from the comments that start with `--`. After editing them, run
# `make reference`.
#
# Some values are null so that the upgrade check can distinguish a default from a value that you set. Their
# descriptions give the defaults.

# -- Overrides the chart name in labels and object names.
nameOverride: ""
# -- Overrides the full name, which prefixes object names and is the name of the registry's Service. By default, it is derived from the release name and the chart name.
fullnameOverride: ""
# -- Labels to add to all objects.
commonLabels: {}
# -- Names of the image pull Secrets for the registry, operator, webhook, bridge, and etcd pods. For sidecars, use `sidecar.imagePullSecrets`.
imagePullSecrets: []

global:
  # -- Image registry that takes precedence over all other image registry settings. Intended for use by parent charts.
  imageRegistry: ""
  # -- Names of image pull Secrets to use in addition to `imagePullSecrets`.
  imagePullSecrets: []

image:
  # -- Image registry for all images, including etcd, such as `registry.example.com:5000`. If empty, each image uses its own `registry` value, which a released chart sets.
  registry: ""
  # -- Tag of the Rollbook images. Defaults to the tag that `make images` last pushed from this checkout, or else to the chart's `appVersion`.
  tag: ""
  # -- Pull policy for all images, including the sidecar image.
  pullPolicy: IfNotPresent

# -- Log level of all components: `debug`, `info`, `warning`, or `error`.
logLevel: info
# -- Log format: `json`, or `console` for human-readable output.
logFormat: json
# -- Audience of the service account tokens that sidecars, the operator, and the bridge present to the registry.
audience: rollbook
# -- Rules that assign Rollbook namespaces and services to the pods of each Kubernetes namespace, in the form `KUBERNETES_NAMESPACE=ROLLBOOK_NAMESPACE/SERVICE`. Defaults to `["*=./*"]`, which maps every Kubernetes namespace to the Rollbook namespace of the same name. See `docs/guides/access-control.md`.
kubernetesNamespaces: null
# -- Aliases that map the Nacos namespaces of annotated applications to Rollbook namespaces, in the form `KUBERNETES_NAMESPACE/NACOS_NAMESPACE=ROLLBOOK_NAMESPACE`. See `docs/concepts/namespaces.md`.
nacosNamespaceAliases: null
# -- Addresses of the Nacos servers that Rollbook replaces, as `HOST[:PORT]`, such as `nacos.infra.svc:8848`. Annotated pods that connect to them reach Rollbook instead. See `docs/guides/nacos-applications.md`.
replacedNacosServers: null
# -- Leave the registry address of annotated Dubbo applications unchanged, which preserves its `namespace` and `group` parameters. You must then list that address in `replacedNacosServers`. See `docs/guides/dubbo.md`.
keepDubboAddresses: null

preflight:
  # -- Reject values that lack TLS, logins, service permissions, `kubernetesNamespaces` rules, or durable storage, or that open configurations to anonymous clients. `values-production.yaml` enables this.
  requireSecurity: false
  # -- Fail if a Secret, one of its keys, or a cert-manager issuer that the values refer to is neither in the cluster nor in `extraObjects`. `helm template` and Argo CD skip this check. `values-production.yaml` enables it.
  requireSecrets: false

configs:
  # -- Enable configurations. This grants the operator read access to all ConfigMaps. Defaults to `true`, unless several replicas run without etcd.
  enabled: null
  # -- Level of access that anonymous clients have to configurations: `none` (the default), `read`, or `write`. Keep in mind that configurations often contain passwords.
  anonymousAccess: null
  # -- Reject content that does not parse, if an earlier version of the configuration did. Defaults to `false`.
  rejectBroken: null
  # -- Maximum number of configurations.
  maxCount: 20000
  # -- Maximum total size of all configurations, including their history. If empty, it is 512Mi, or less if the memory limits and volumes of the registry and the bundled etcd cannot hold that much.
  maxSize: ""

endpointSlices:
  # -- Maintain the EndpointSlices of Services that have no selector and are annotated with `rollbook.io/endpoints-from`. This grants the operator read access to all Services and write access to all EndpointSlices. Defaults to `false`.
  enabled: null
  # -- Kubernetes namespaces whose Services can use the annotation. If empty, Services in all namespaces can use it.
  namespaces: []
  # -- Networks, in CIDR notation, whose addresses can become endpoints. If empty, all networks are allowed, so any client that can register an instance can direct a Service's traffic to any address.
  networks: []

# -- Security context for all pods. On OpenShift, set `runAsUser`, `runAsGroup`, and `fsGroup` to `null`.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile:
    type: RuntimeDefault
# -- Security context for all containers.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]

tls:
  # -- Name of a Secret in the release namespace that contains the registry's certificate (`tls.crt` and `tls.key`), issued for `<full name>.<namespace>.svc`. It replaces the generated certificate.
  existingSecret: ""
  # -- Generate a certificate in the Secret `<full name>-generated-tls` if you provide none. Defaults to `true`. Without any certificate, TLS is disabled.
  generate: null
  # -- Additional DNS names and IP addresses for the generated certificate or the one from cert-manager.
  extraNames: []
  # -- Key of the CA bundle in the TLS Secret that you provide. If empty, clients trust the system CAs in their images.
  caKey: ca.crt
  # -- Reject plaintext connections. Defaults to `true` if you provide a certificate, and to `false` with the generated one. To change it safely, see `docs/guides/tls.md`.
  required: null
  certManager:
    # -- Name of the cert-manager issuer for the registry's certificate. This is an alternative to `tls.existingSecret`.
    issuer: ""
    # -- Kind of the cert-manager issuer: `Issuer` or `ClusterIssuer`.
    kind: Issuer
    # -- Additional DNS names that apply only to the certificate from cert-manager.
    names: []

networkPolicy:
  # -- Create a NetworkPolicy for each component. The policies allow ingress to the component's own ports, and egress to DNS, the Kubernetes API server, and the other Rollbook components. Defaults to `false`.
  enabled: null
  # -- NetworkPolicy peers that are allowed to connect to the registry. Include the pods that have a sidecar, Prometheus, and any Gateway or Ingress controller. If empty, all clients can connect.
  clients: []
  # -- Ports on which the Kubernetes API server listens.
  apiServerPorts: [443, 6443]
  # -- Ports on which the cluster's DNS servers listen. Policies apply to the target port of the DNS Service, so add 5353 on OpenShift.
  dnsPorts: [53]
  # -- Egress rules for the registry's health checks. Use `[{}]` to allow all destinations. The registry checks persistent instances, instances that it keeps in its Secret, and, while the operator is down, pods that have no sidecar. If empty, the checks are blocked, so any persistent instance that has a health check becomes unhealthy.
  checks: []

registry:
  # -- Number of registry replicas. Use an odd number up to 9. To run more than one, follow `docs/guides/high-availability.md`.
  replicas: 1
  # -- Stop all registry replicas except the first, without restarting it. See `docs/guides/change-topology.md`.
  scaleDown: false
  image:
    # -- Image registry of the registry image, unless `image.registry` is set.
    registry: ""
    # -- Repository of the registry image.
    repository: rollbook/registry
    # -- Tag of the registry image. Defaults to `image.tag`.
    tag: ""
    # -- Digest of the registry image (`sha256:...`). Takes precedence over the tag.
    digest: ""
  # -- Authentication mode for writes. With `kubernetes`, a pod can modify only its own instances, and the operator can modify all instances. With `none`, any client can modify anything, so use it only in test clusters.
  auth: kubernetes
  nacos:
    # -- Serve the Nacos APIs (HTTP, gRPC, and UDP).
    enabled: true
    # -- Serve the Nacos HTTP API at `/nacos` on port 8848, and send UDP pushes to Nacos 1.x clients.
    http: true
    # -- Additional path for the Nacos HTTP API, such as `/`, for clients that set `contextPath`.
    contextPath: null
    # -- Require Nacos clients to log in, unless they connect through their pod's sidecar. If disabled, any client can register and modify instances that do not belong to a pod. Defaults to `true`, unless `registry.auth` is `none`.
    auth: null
    adminPassword:
      # -- Name of a Secret in the release namespace that contains the password for the initial administrator, `nacos`. The password must have at least 8 characters, and it is used only if no administrator exists yet. If empty, the chart generates the Secret `<full name>-admin`.
      existingSecret: ""
      # -- Key of the administrator password in the Secret.
      key: password
  # -- Apply roles to services as well as configurations, so that users and anonymous clients can look up and change only the services that their roles cover. Defaults to the value of `registry.nacos.auth`. See `docs/guides/users-and-roles.md`.
  serviceRoles: null
  # -- Addresses or networks, in CIDR notation, of the proxies in front of the registry, such as an Ingress controller. They can claim any client address, so do not include other pods. See `docs/guides/ingress.md`.
  trustedProxies: []
  # -- Maps the ID of a Rollbook namespace to a list of its shared networks, in CIDR notation. Instances that Nacos clients register outside them are private. See `docs/guides/laptops.md`.
  sharedNetworks: null
  oidc:
    # -- Issuer URL of an OpenID Connect provider. Setting it enables single sign-on. See `docs/guides/single-sign-on.md`.
    issuer: null
    # -- Client ID of the registry at the provider.
    clientId: ""
    clientSecret:
      # -- Name of a Secret in the release namespace that contains the client secret.
      existingSecret: ""
      # -- Key of the client secret in the Secret.
      key: client-secret
      # -- Key in the same Secret that contains the CA certificates of the provider. If empty, the system's CAs are trusted.
      caKey: ""
    # -- Roles for the members of the provider's groups, as a list of role names for each group. People who are in none of these groups or `administratorGroups` cannot log in.
    groupRoles: {}
    # -- Groups whose members are administrators.
    administratorGroups: []
    # -- Claim that lists a person's groups. Use dots to select a nested claim.
    groupsClaim: groups
    # -- Scopes to request in addition to `openid`. If empty, the registry requests `profile` and `email`, and also `groups` if the provider advertises it.
    scopes: []
    # -- URL to which the provider returns after a login, as `https://HOST/console/login/callback`. If empty, it is derived from the `Host` and `X-Forwarded-Proto` headers.
    redirectUrl: ""
  notifications:
    # -- Name of a Secret in the release namespace that contains the receiver's URL in `url` and the signing key in `signing-secret`. Setting it enables notifications. See `docs/guides/notifications.md`.
    existingSecret: ""
    # -- Message format: `generic`, `dingtalk`, `wecom`, or `feishu`, which also covers Lark. With `auto`, the URL's host determines the format.
    format: auto
    # -- Audit actions to send, in which `*` matches any text. If empty, the registry sends `config.*`.
    actions: []
    # -- Port of the receiver, or of the proxy in front of it. The registry's NetworkPolicy allows egress to this port. For a receiver behind a Kubernetes Service, use the target port.
    port: 443
  # -- Interval at which sidecars and the operator send heartbeats.
  beatInterval: 5s
  # -- Time without a heartbeat after which an instance becomes unhealthy and stops receiving traffic. The recommended value is three times `beatInterval`.
  unhealthyAfter: 15s
  # -- Time without a heartbeat after which an instance is removed. The recommended value is six times `beatInterval`.
  removeAfter: 30s
  service:
    # -- Type of the registry's Service. Defaults to `ClusterIP`.
    type: null
    # -- Annotations to add to the registry's Service.
    annotations: {}
  persistence:
    # -- Store the registry's snapshot, outages, and durable records on a persistent volume. Disable it only if several replicas share etcd. To change this value later, see `docs/guides/upgrading.md`.
    enabled: true
    # -- StorageClass for the registry's volume. If empty, the default StorageClass is used.
    storageClass: ""
    # -- Access modes of the registry's PersistentVolumeClaim.
    accessModes: ["ReadWriteOnce"]
    # -- Size of the registry's volume. If empty, a new installation gets 2Gi and an existing one keeps its size. `helm template` and Argo CD cannot tell them apart and use 1Gi, so set 2Gi when you first install with those tools. To enlarge an existing volume, expand its PersistentVolumeClaim instead.
    size: ""
    # -- Retention policy for the PersistentVolumeClaims when the StatefulSet is deleted: `Retain` or `Delete`.
    whenDeleted: Retain
  # -- Size limit of the `emptyDir` volume that holds a replica's snapshot and its local copy of the records in etcd when persistence is disabled. If empty, it is 1Gi, plus three times `configs.maxSize` if configurations are enabled.
  dataSizeLimit: ""
  # -- Resource requests and limits for each registry replica. See `docs/guides/sizing.md`.
  resources:
    requests:
      memory: 128Mi
    limits:
      memory: 3Gi
  # -- CPU request of each registry replica, unless you set `registry.resources.requests.cpu`. The production and high-availability values raise it to 500m.
  defaultCpuRequest: 100m
  peerSecret:
    # -- Name of a Secret that contains the peer secret, which registry replicas and etcd members use to authenticate each other. If empty, Kubernetes generates one.
    existingSecret: ""
    # -- Key of the peer secret in the Secret.
    key: secret
  # -- Number of seconds that a terminating replica keeps serving while Kubernetes stops routing new connections to it. Applies only when replication is enabled.
  drainSeconds: 5
  podDisruptionBudget:
    # -- Create a PodDisruptionBudget if the registry has more than one replica.
    enabled: true
    # -- Maximum number of registry pods that can be evicted at the same time.
    maxUnavailable: 1
  serviceAccount:
    # -- Create a ServiceAccount for the registry.
    create: true
    # -- Name of the ServiceAccount. Defaults to `<full name>-registry`.
    name: ""
    # -- Annotations to add to the ServiceAccount.
    annotations: {}
  serviceMonitor:
    # -- Create a Prometheus Operator ServiceMonitor for the registry.
    enabled: false
    # -- Scrape interval. Defaults to the global interval of your Prometheus.
    interval: ""
    # -- Labels to add to the ServiceMonitor so that your Prometheus selects it.
    labels: {}
  prometheusRule:
    # -- Create a PrometheusRule that contains Rollbook's alerts. The alerts for the operator, the webhook, the bridge, and the sidecars are included only if the corresponding `podMonitor` is enabled.
    enabled: false
    # -- Labels to add to the PrometheusRule so that your Prometheus selects it.
    labels: {}
    # -- Labels to add to every alert, for example to route it to a team.
    alertLabels: {}
    # -- Value of the `job` label on the registry's metrics in your Prometheus. Defaults to the job name that the chart's ServiceMonitor produces.
    job: ""
  # -- Termination grace period of the registry pods, in seconds. Must be greater than `registry.drainSeconds`. A replica can need up to 170 seconds to hand over its clients.
  terminationGracePeriodSeconds: 180
  # -- Labels to add to the registry pods.
  podLabels: {}
  # -- Annotations to add to the registry pods.
  podAnnotations: {}
  # -- Additional command-line arguments for `rollbook-registry`.
  extraArgs: []
  # -- Additional environment variables for the registry container.
  extraEnv: []
  # -- Additional volumes for the registry pods.
  extraVolumes: []
  # -- Additional volume mounts for the registry container.
  extraVolumeMounts: []
  # -- Node selector for the registry pods.
  nodeSelector: {}
  # -- Tolerations for the registry pods.
  tolerations: []
  # -- Affinity rules for the registry pods.
  affinity: {}
  # -- Topology spread constraints for the registry pods. If a constraint has no `labelSelector`, the chart adds one that matches these pods.
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
  # -- Name of the PriorityClass for the registry pods.
  priorityClassName: ""

store:
  # -- Require etcd when the registry has more than one replica. If you disable this and `registry.nacos.auth`, replicas with volumes can run without etcd, but any write of a durable record returns 501.
  required: true
  encryption:
    # -- Name of a Secret that contains the keys that encrypt durable records and backups. If empty, records are stored in plaintext. See `docs/guides/encryption.md`.
    existingSecret: ""
    # -- Key in the Secret whose value lists the encryption keys.
    key: keys
  etcd:
    # -- Member URLs of an external etcd cluster, such as `https://etcd-0.example:2379`. To use the bundled etcd instead, set `etcd.enabled`.
    endpoints: []
    # -- Prefix for all keys in etcd. Defaults to `/rollbook/<Kubernetes namespace>/<release>/`.
    prefix: ""
    # -- Confirm that this upgrade intentionally switches to a different etcd cluster or key prefix. Set it for that upgrade only. See `docs/guides/change-topology.md`.
    moved: false
    # -- Move the durable records from etcd back to SQLite on the registry's persistent volume. See `docs/guides/change-topology.md`.
    moveBack: false
    # -- The side to keep when a move finds records that were changed both in SQLite and in etcd: `sqlite` or `etcd`. If empty, the move fails and lists those records. Set it for one upgrade only.
    prefer: ""
    tls:
      # -- Name of a Secret that contains the external etcd's CA certificate in `ca.crt`. If empty, the registry trusts the system CAs in its image.
      existingSecret: ""
      # -- Authenticate to etcd with the client certificate (`tls.crt` and `tls.key`) in `store.etcd.tls.existingSecret`.
      clientCertificate: false
    login:
      # -- Username for the external etcd. If empty, the registry does not log in.
      user: ""
      # -- Name of a Secret that contains the etcd user's password.
      existingSecret: ""
      # -- Key of the etcd password in the Secret.
      key: password

backups:
  # -- Enable scheduled backups of the durable records. See `docs/guides/backup-and-restore.md`. Defaults to `false`.
  enabled: null
  # -- Time between backups, such as `30m`, `6h`, or `1d`. The maximum is `31d`.
  interval: 24h
  # -- Number of backups to keep.
  keep: 7
  persistence:
    # -- StorageClass for the backup volume. If empty, the default StorageClass is used.
    storageClass: ""
    # -- Size of the backup volume. It must hold one more backup than `backups.keep`, and a backup takes up to twice the size of the configurations.
    size: 8Gi
    # -- Name of an existing PersistentVolumeClaim to use instead of creating one.
    existingClaim: ""

etcd:
  # -- Install the bundled etcd to store durable records. It accepts connections only from the registry and from its own members, which authenticate with automatically generated certificates.
  enabled: false
  # -- Number of etcd members: 1, 3, or 5. An upgrade can increase this number but cannot decrease it.
  replicas: 3
  image:
    # -- Image registry for the etcd image. `image.registry` and `global.imageRegistry` take precedence.
    registry: quay.io
    # -- Repository of the etcd image.
    repository: coreos/etcd
    # -- Tag of the etcd image.
    tag: v3.6.17
    # -- Digest of the etcd image (`sha256:...`). Takes precedence over the tag.
    digest: ""
  persistence:
    # -- StorageClass for the etcd volumes. If empty, the default StorageClass is used. Choose fast disks, because every write waits until a quorum of members has stored it.
    storageClass: ""
    # -- Access modes of the etcd PersistentVolumeClaims.
    accessModes: ["ReadWriteOnce"]
    # -- Size of each etcd member's volume.
    size: 4Gi
    # -- Retention policy for the PersistentVolumeClaims when the StatefulSet is deleted: `Retain` or `Delete`.
    whenDeleted: Retain
  # -- Additional settings for etcd's configuration file. They override the chart's own settings, such as `snapshot-count`. `quota-backend-bytes` also accepts a quantity such as `4Gi`. It defaults to 2Gi, adjusted to `configs.maxSize` and `etcd.persistence.size` if configurations are enabled.
  settings: {}
  # -- Resource requests and limits for each etcd member. The chart sets `GOMEMLIMIT` to 75% of the memory limit. Defragmenting a member can briefly take twice the size of the configurations.
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      memory: 2Gi
  podDisruptionBudget:
    # -- Create a PodDisruptionBudget if etcd has more than one member.
    enabled: true
    # -- Maximum number of etcd pods that can be evicted at the same time.
    maxUnavailable: 1
  serviceAccount:
    # -- Create a ServiceAccount for etcd.
    create: true
    # -- Name of the ServiceAccount. Defaults to `<full name>-etcd`.
    name: ""
    # -- Annotations to add to the ServiceAccount.
    annotations: {}
  podMonitor:
    # -- Create a Prometheus Operator PodMonitor for etcd.
    enabled: false
    # -- Scrape interval. Defaults to the global interval of your Prometheus.
    interval: ""
    # -- Labels to add to the PodMonitor so that your Prometheus selects it.
    labels: {}
  # -- Termination grace period of the etcd pods, in seconds.
  terminationGracePeriodSeconds: 30
  # -- Labels to add to the etcd pods.
  podLabels: {}
  # -- Annotations to add to the etcd pods.
  podAnnotations: {}
  # -- Node selector for the etcd pods.
  nodeSelector: {}
  # -- Tolerations for the etcd pods.
  tolerations: []
  # -- Affinity rules for the etcd pods.
  affinity: {}
  # -- Topology spread constraints for the etcd pods. If a constraint has no `labelSelector`, the chart adds one that matches these pods.
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
  # -- Name of the PriorityClass for the etcd pods.
  priorityClassName: ""

crds:
  # -- Install and upgrade the CustomResourceDefinitions (CRDs).
  install: true
  # -- Keep the CRDs and all custom resources when the release is uninstalled.
  keep: true
  # -- Add permissions for Rollbook's custom resources to the built-in `view`, `edit`, and `admin` ClusterRoles.
  aggregateRoles: true

operator:
  # -- Number of operator replicas. Only the leader is active. A standby takes over if the leader shuts down or fails.
  replicas: 1
  podDisruptionBudget:
    # -- Create a PodDisruptionBudget if the operator has more than one replica, unless Helm finds only one node to run them on.
    enabled: true
    # -- Maximum number of operator pods that can be evicted at the same time.
    maxUnavailable: 1
  image:
    # -- Image registry of the operator image, unless `image.registry` is set.
    registry: ""
    # -- Repository of the operator image, which the webhook also uses.
    repository: rollbook/operator
    # -- Tag of the operator image. Defaults to `image.tag`.
    tag: ""
    # -- Digest of the operator image (`sha256:...`). Takes precedence over the tag.
    digest: ""
  # -- Resource requests and limits for the operator.
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      memory: 512Mi
  serviceAccount:
    # -- Create a ServiceAccount for the operator.
    create: true
    # -- Name of the ServiceAccount. Defaults to `<full name>-operator`.
    name: ""
    # -- Annotations to add to the ServiceAccount.
    annotations: {}
  podMonitor:
    # -- Create a Prometheus Operator PodMonitor for the operator.
    enabled: false
    # -- Scrape interval. Defaults to the global interval of your Prometheus.
    interval: ""
    # -- Labels to add to the PodMonitor so that your Prometheus selects it.
    labels: {}
  # -- Termination grace period of the operator pods, in seconds.
  terminationGracePeriodSeconds: 30
  # -- Labels to add to the operator pods.
  podLabels: {}
  # -- Annotations to add to the operator pods.
  podAnnotations: {}
  # -- Additional command-line arguments for `rollbook-operator`.
  extraArgs: []
  # -- Additional environment variables for the operator container.
  extraEnv: []
  # -- Additional volumes for the operator pods.
  extraVolumes: []
  # -- Additional volume mounts for the operator container.
  extraVolumeMounts: []
  # -- Node selector for the operator pods.
  nodeSelector: {}
  # -- Tolerations for the operator pods.
  tolerations: []
  # -- Affinity rules for the operator pods.
  affinity: {}
  # -- Topology spread constraints for the operator pods. If a constraint has no `labelSelector`, the chart adds one that matches these pods.
  topologySpreadConstraints: []
  # -- Name of the PriorityClass for the operator pods.
  priorityClassName: ""

webhook:
  # -- Install the webhook that injects sidecars. If disabled, the operator still registers annotated pods, but they have no sidecar.
  enabled: true
  # -- Number of webhook replicas.
  replicas: 2
  # -- Kubernetes namespaces to exclude from sidecar injection.
  excludedNamespaces: ["kube-system"]
  # -- Label selector that limits sidecar injection to matching Kubernetes namespaces.
  namespaceSelector: {}
  # -- Label selector that limits sidecar injection to matching pods.
  objectSelector: {}
  tls:
    # -- Name of a Secret in the release namespace that contains the webhook's certificate (`tls.crt`, `tls.key`, and `ca.crt`), issued for `<full name>-webhook.<namespace>.svc`. By default, the webhook generates and renews its own certificate.
    existingSecret: ""
    certManager:
      # -- Name of the cert-manager issuer for the webhook's certificate. This is an alternative to `webhook.tls.existingSecret`.
      issuer: ""
      # -- Kind of the cert-manager issuer: `Issuer` or `ClusterIssuer`.
      kind: Issuer
  # -- Number of seconds that the API server waits for the webhook.
  timeoutSeconds: 3
  # -- How to handle a new pod with the `rollbook.io/configs` or `rollbook.io/nacos-client` annotation while the webhook is unavailable. `Fail` rejects the pod. `Ignore` lets it start without its files, or with its old Nacos server. Other pods are never rejected.
  configsFailurePolicy: Fail
  # -- Number of seconds that a terminating webhook pod keeps serving while Kubernetes stops routing requests to it.
  drainSeconds: 5
  # -- Resource requests and limits for each webhook replica.
  resources:
    requests:
      cpu: 20m
      memory: 96Mi
    limits:
      memory: 256Mi
  podDisruptionBudget:
    # -- Create a PodDisruptionBudget if the webhook has more than one replica, unless Helm finds only one node to run them on.
    enabled: true
    # -- Maximum number of webhook pods that can be evicted at the same time.
    maxUnavailable: 1
  serviceAccount:
    # -- Create a ServiceAccount for the webhook.
    create: true
    # -- Name of the ServiceAccount. Defaults to `<full name>-webhook`.
    name: ""
    # -- Annotations to add to the ServiceAccount.
    annotations: {}
  podMonitor:
    # -- Create a Prometheus Operator PodMonitor for the webhook.
    enabled: false
    # -- Scrape interval. Defaults to the global interval of your Prometheus.
    interval: ""
    # -- Labels to add to the PodMonitor so that your Prometheus selects it.
    labels: {}
  # -- Termination grace period of the webhook pods, in seconds. Must be greater than `webhook.drainSeconds`.
  terminationGracePeriodSeconds: 30
  # -- Labels to add to the webhook pods.
  podLabels: {}
  # -- Annotations to add to the webhook pods.
  podAnnotations: {}
  # -- Additional command-line arguments for `rollbook-webhook`.
  extraArgs: []
  # -- Additional environment variables for the webhook container.
  extraEnv: []
  # -- Additional volumes for the webhook pods.
  extraVolumes: []
  # -- Additional volume mounts for the webhook container.
  extraVolumeMounts: []
  # -- Node selector for the webhook pods.
  nodeSelector: {}
  # -- Tolerations for the webhook pods.
  tolerations: []
  # -- Affinity rules for the webhook pods.
  affinity: {}
  # -- Topology spread constraints for the webhook pods. If a constraint has no `labelSelector`, the chart adds one that matches these pods.
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
  # -- Name of the PriorityClass for the webhook pods.
  priorityClassName: ""

sidecar:
  image:
    # -- Image registry of the sidecar image, unless `image.registry` is set.
    registry: ""
    # -- Repository of the sidecar image.
    repository: rollbook/sidecar
    # -- Tag of the sidecar image. Defaults to `image.tag`.
    tag: ""
    # -- Digest of the sidecar image (`sha256:...`). Takes precedence over the tag.
    digest: ""
  # -- Resource requests and limits for injected sidecars.
  resources:
    requests:
      cpu: 10m
      memory: 40Mi
    limits:
      memory: 256Mi
  # -- Settings for injected sidecars, such as `proxy-answer-timeout: 2m`. Each key is a `rollbook-sidecar` flag without the leading dashes: `proxy`, `proxy-*`, `outlier-*`, `check-*`, `max-*`, `log-*`, `strategy`, `prefer-zone`, `slow-start`, or `first-lookup-timeout`. Changes apply to new pods.
  settings: {}
  # -- Names of the image pull Secrets to add to pods that receive a sidecar. The Secrets must exist in each pod's namespace.
  imagePullSecrets: []
  podMonitor:
    # -- Create a Prometheus Operator PodMonitor for all sidecars. Once this is enabled, newly injected sidecars expose their metrics on the pod IP.
    enabled: false
    # -- Scrape interval. Defaults to the global interval of your Prometheus. Consider a longer interval if you run thousands of sidecars.
    interval: ""
    # -- Labels to add to the PodMonitor so that your Prometheus selects it.
    labels: {}

# Start with values that only read from Nacos. The default direction, `both`, also writes to it, and so does any
# entry in `configs` if you use Dubbo. See docs/guides/migrate-from-nacos.md for the later stages.
#
#   bridge:
#     enabled: true
#     name: east
#     remote:
#       name: nacos
#       addresses: ["nacos.example:8848"]
#     direction: import
bridge:
  # -- Run the bridge, which synchronizes services and configurations with a remote Nacos or Rollbook registry. It uses the registry image. Changing this value restarts the registry. Defaults to `false`.
  enabled: null
  # -- Name of this Rollbook installation, such as `east`. The bridge marks exported copies with it, so each installation that shares a remote registry needs a different name. Required if the bridge is enabled.
  name: ""
  remote:
    # -- Addresses of the remote registry, as `HOST:8848` or `https://HOST:PORT/nacos`. Required if the bridge is enabled.
    addresses: []
    # -- Name that marks imported copies. By default, it is derived from the first address, so set it if that address might change.
    name: ""
    # -- Port of the remote registry's gRPC API. If 0, it is the port of each address plus 1000.
    grpcPort: 0
    credentials:
      # -- Name of a Secret in the release namespace that contains the login for the remote registry, as `NAME:PASSWORD`. If empty, the bridge does not log in.
      existingSecret: ""
      # -- Key of the login in the Secret.
      key: credentials
    tls:
      # -- Name of a Secret in the release namespace that contains the CA bundle for `https://` addresses. If empty, the bridge trusts the system CAs in its image.
      existingSecret: ""
      # -- Key of the CA bundle in the Secret.
      key: ca.crt
  # -- Rollbook namespaces to synchronize. Write `LOCAL=REMOTE` if the remote namespace has a different ID.
  namespaces: ["public"]
  # -- Direction in which services are copied: `both`, `import` (from the remote registry), `export` (to the remote registry), or `none`.
  direction: both
  # -- Services to synchronize, as `[GROUP@@]PATTERN`, such as `orders-*`. If empty, all services are synchronized.
  services: []
  # -- Direction in which the configurations of each Rollbook namespace are copied, such as `{public: import}` or `{public: export}`. The bridge has no access to the configurations of other namespaces, except for Dubbo's service name mappings. Adding or removing a namespace restarts the registry.
  configs: {}
  # -- How long copied instances are kept while the registry that they came from is unreachable.
  keepFor: 5m
  # -- Number of bridge replicas. All replicas are active, and a copied instance exists as long as one of them is running.
  replicas: 2
  # -- Resource requests and limits for each bridge replica. Its memory usage grows with the number of instances.
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      memory: 1Gi
  podDisruptionBudget:
    # -- Create a PodDisruptionBudget if the bridge has more than one replica, unless Helm finds only one node to run them on.
    enabled: true
    # -- Maximum number of bridge pods that can be evicted at the same time.
    maxUnavailable: 1
  serviceAccount:
    # -- Create a ServiceAccount for the bridge.
    create: true
    # -- Name of the ServiceAccount. Defaults to `<full name>-bridge`.
    name: ""
    # -- Annotations to add to the ServiceAccount.
    annotations: {}
  podMonitor:
    # -- Create a Prometheus Operator PodMonitor for the bridge.
    enabled: false
    # -- Scrape interval. Defaults to the global interval of your Prometheus.
    interval: ""
    # -- Labels to add to the PodMonitor so that your Prometheus selects it.
    labels: {}
  # -- Termination grace period of the bridge pods, in seconds.
  terminationGracePeriodSeconds: 30
  # -- Labels to add to the bridge pods.
  podLabels: {}
  # -- Annotations to add to the bridge pods.
  podAnnotations: {}
  # -- Additional command-line arguments for `rollbook-bridge`.
  extraArgs: []
  # -- Additional environment variables for the bridge container.
  extraEnv: []
  # -- Node selector for the bridge pods.
  nodeSelector: {}
  # -- Tolerations for the bridge pods.
  tolerations: []
  # -- Affinity rules for the bridge pods.
  affinity: {}
  # -- Topology spread constraints for the bridge pods. If a constraint has no `labelSelector`, the chart adds one that matches these pods.
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
  # -- Name of the PriorityClass for the bridge pods.
  priorityClassName: ""

dashboard:
  # -- Create a ConfigMap that contains the Grafana dashboard, for Grafana's dashboard sidecar to load.
  enabled: false
  # -- Labels to add to the ConfigMap so that Grafana's dashboard sidecar discovers it.
  labels:
    grafana_dashboard: "1"
  # -- Annotations to add to the ConfigMap, such as `grafana_folder`.
  annotations: {}

# -- Additional Kubernetes objects to install with the release. They can contain Helm template expressions.
extraObjects: []

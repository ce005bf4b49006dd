# Values for a small cluster, such as a single node with 2 GiB of memory that runs up to about 500 pods:
#
#   helm upgrade --install rollbook charts/rollbook -n rollbook --create-namespace \
#     -f charts/rollbook/values-small.yaml
#
# You can combine this file with values-nacos.yaml or values-nacos-auth.yaml. The memory limits add up to
# 1216Mi. See docs/guides/sizing.md.
configs:
  maxSize: 128Mi
registry:
  resources:
    limits:
      memory: 768Mi
  # With a tenth of the default limits, a full registry rejects requests instead of running out of memory. If you
  # set `registry.extraArgs` in your own values, repeat these flags there, because Helm replaces lists.
  extraArgs:
    - --max-instances=20000
    - --max-services=5000
    - --max-metadata-bytes=26843545
    - --max-deferred=10000
    - --max-connections=1500
    - --max-sessions=1000
    - --max-nacos-connections=1000
    - --max-long-polls=500
operator:
  resources:
    limits:
      memory: 256Mi
webhook:
  # A single replica has no PodDisruptionBudget, so it never blocks a drain. Pods that are created while it is
  # down start without a sidecar and receive a NoSidecar Event.
  replicas: 1
  resources:
    limits:
      memory: 192Mi

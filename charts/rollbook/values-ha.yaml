# Values for high availability: three registry replicas, and a three-member etcd cluster for durable records.
# This setup tolerates the loss of any one node. Pass this file after your own values:
#
#   helm upgrade --install rollbook charts/rollbook -n rollbook --create-namespace \
#     -f values.yaml -f charts/rollbook/values-ha.yaml
#
# To use an external etcd, set `registry.replicas` and `store.etcd.endpoints` instead of passing this file.
#
# Scaling an existing installation from one replica to three takes two upgrades. See
# docs/guides/high-availability.md.
registry:
  replicas: 3
  # A request in `registry.resources` takes precedence, whatever the order of the values files.
  defaultCpuRequest: 500m
etcd:
  enabled: true

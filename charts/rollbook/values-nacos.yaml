# Values for replacing a Nacos server that does not require logins. Dubbo and Spring Cloud Alibaba applications
# need only the annotation rollbook.io/nacos-client, or the address rollbook.rollbook:8848, after this command:
#
#   helm upgrade --install rollbook charts/rollbook -n rollbook --create-namespace \
#     -f charts/rollbook/values-nacos.yaml
#
# For high availability, add `-f charts/rollbook/values-ha.yaml`.
#
# Compared with the chart's defaults, this file opens up the following:
#
#   - Anyone who can reach the registry can read, change, and delete configurations in every Rollbook
#     namespace without credentials. That includes any passwords in them, and the rules with which Dubbo and
#     Spring Cloud Gateway route traffic.
#   - The operator can read all ConfigMaps in the Kubernetes cluster. It publishes those that are labeled
#     `rollbook.io/publish`, which makes them readable by anyone as well.
#
# As with the defaults, anyone can also look up services, and register or remove instances that do not belong
# to a pod. Use this file only on a network that you trust, and consider `networkPolicy.clients`. To require
# logins, use values-nacos-auth.yaml instead. See docs/guides/spring-boot.md.
configs:
  enabled: true
  # Dubbo providers store their service name mappings and metadata as configurations. If you do not use Dubbo,
  # `read` is enough.
  anonymousAccess: write
registry:
  persistence:
    # Configurations must outlive the registry pod. If there is no default StorageClass, set `storageClass`.
    # On an existing release, `helm upgrade` prints the steps for adding the volume. If your release already
    # uses etcd, you can skip them by setting this to `false`.
    enabled: true

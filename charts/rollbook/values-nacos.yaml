# Values for replacing a Nacos server that does not require logins. Dubbo and Spring Cloud Alibaba applications
# need only the annotation rollbook.io/nacos-client, or the address rollbook.rollbook:8848, after this command:
#
#   helm upgrade --install rollbook charts/rollbook -n rollbook --create-namespace \
#     -f charts/rollbook/values-nacos.yaml
#
# For high availability, add `-f charts/rollbook/values-ha.yaml`.
#
# Compared with the chart's defaults, anyone who can reach the registry can do the following without credentials:
#
#   - Read, change, and delete configurations in every Rollbook namespace. That includes any passwords in them,
#     and the rules with which Dubbo and Spring Cloud Gateway route traffic.
#   - Look up services, and register or remove instances that do not belong to a pod.
#
# Annotated pods need no credentials even with the defaults, so use this file only for other clients, and only
# on a network that you trust. Consider `networkPolicy.clients`. See docs/guides/spring-boot.md.
kubernetesNamespaces:
  # An annotated pod still uses the Rollbook namespace that is named after its Kubernetes namespace.
  - "*=./*"
  # Without this rule, those namespaces would be closed to anonymous clients.
  - "*=*/*"
configs:
  # Dubbo providers store their service name mappings and metadata as configurations. If you do not use Dubbo,
  # `read` is enough.
  anonymousAccess: write
registry:
  nacos:
    auth: false
  serviceRoles: false

# Values for replacing a Nacos server that requires logins. Use this file instead of values-nacos.yaml. First,
# store a password of at least 8 characters for the administrator, `nacos`:
#
#   kubectl create namespace rollbook
#   kubectl -n rollbook create secret generic rollbook-admin --from-literal=password=PASSWORD
#   helm upgrade --install rollbook charts/rollbook -n rollbook -f charts/rollbook/values-nacos-auth.yaml
#
# For high availability, add `-f charts/rollbook/values-ha.yaml`.
#
# Then give each application a user and a role. examples/frameworks/create-user.sh creates least-privilege
# roles for Dubbo providers, Dubbo consumers, and Spring applications such as gateways.
#
# Logins and roles do not cover the following:
#
#   - Pods authenticate with their service account tokens. By default, they can look up every service, register
#     in any service, and read the configurations in `public` and in the Rollbook namespace named after their
#     Kubernetes namespace. To restrict them, use `kubernetesNamespaces` and a role named `pods`.
#   - The operator can read all ConfigMaps in the Kubernetes cluster.
#   - Passwords and tokens travel in plaintext unless you configure `tls`.
#
# See docs/guides/spring-boot.md, docs/guides/dubbo.md, and docs/guides/access-control.md.
configs:
  enabled: true
  anonymousAccess: none
registry:
  nacos:
    auth: true
    adminPassword:
      existingSecret: rollbook-admin
  # Without this, roles would apply only to configurations, and every user could register in any service.
  serviceRoles: true
  persistence:
    # Configurations, users, and roles must outlive the registry pod. If there is no default StorageClass, set
    # `storageClass`. On an existing release, `helm upgrade` prints the steps for adding the volume. If your
    # release already uses etcd, you can skip them by setting this to `false`.
    enabled: true

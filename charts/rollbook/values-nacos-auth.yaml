# Values for replacing a Nacos server that requires logins. The chart requires them by default, so this file
# only lets you choose the password of the administrator, `nacos`. It must have at least 8 characters:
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
# See docs/guides/spring-boot.md, docs/guides/dubbo.md, and docs/guides/access-control.md.
registry:
  nacos:
    adminPassword:
      existingSecret: rollbook-admin

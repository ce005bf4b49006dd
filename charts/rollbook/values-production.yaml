# Values for production. In addition to the defaults, they reject plaintext connections and encrypt the records.
#
# Store a password of at least 8 characters for the administrator, `nacos`, and an encryption key, and install
# the chart. Keep a copy of the file `keys`, because the records and their backups cannot be read without it. To
# use your own certificate, set `tls.certManager.issuer` or `tls.existingSecret` in your values.yaml.
#
#   kubectl create namespace rollbook
#   kubectl -n rollbook create secret generic rollbook-admin --from-literal=password=PASSWORD
#   openssl rand -base64 32 >> keys
#   kubectl -n rollbook create secret generic rollbook-keys --from-file=keys
#   helm upgrade --install rollbook charts/rollbook -n rollbook \
#     -f charts/rollbook/values-production.yaml -f values.yaml
#
# To schedule backups, set `backups.enabled: true`. They are not enabled here, because they need another volume.
#
# For high availability, add `-f charts/rollbook/values-ha.yaml`. For a small cluster, add values-small.yaml.
#
# See docs/guides/install.md, and SECURITY.md for what a values file cannot do.
preflight:
  requireSecurity: true
  requireSecrets: true
tls:
  required: true
store:
  encryption:
    # If the release already contains records, finish with the steps in docs/guides/encryption.md.
    existingSecret: rollbook-keys
registry:
  # This is enough for up to 1,000 Spring pods per replica. A CPU request in `registry.resources` takes
  # precedence.
  defaultCpuRequest: 500m
  nacos:
    adminPassword:
      existingSecret: rollbook-admin

apiVersion: v2
name: rollbook
description: A Nacos-compatible service discovery and configuration server for Kubernetes
type: application
# Helm requires literal versions. `make release` keeps them equal to `__version__` in the SDK.
version: 0.1.0
appVersion: 0.1.0
# Rollbook requires native sidecar containers with probes, CEL match conditions for webhooks, and the `sleep`
# lifecycle hook action.
kubeVersion: ">=1.30.0-0"
keywords:
  - service-discovery
  - service-registry
  - nacos

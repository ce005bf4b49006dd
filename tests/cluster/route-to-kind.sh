#!/usr/bin/env bash
# Routes kind's default pod and Service networks through the test cluster's node, so that tests can connect to
# pods and Services directly. This works only on Linux, where the host can reach the addresses of containers.
set -euo pipefail
node=$(docker inspect --format '{{.NetworkSettings.Networks.kind.IPAddress}}' rollbook-test-control-plane)
for network in 10.244.0.0/16 10.96.0.0/16; do
  sudo ip route replace "$network" via "$node"
done

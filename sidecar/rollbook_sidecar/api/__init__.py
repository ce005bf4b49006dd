"""The sidecar's HTTP servers: the lookup API on loopback, and the kubelet hooks on the pod IP."""

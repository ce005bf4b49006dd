"""The sidecar's HTTP APIs: the lookup API on loopback, and the kubelet hooks on the pod IP."""

"""The applications, upstreams, and clients around a sidecar."""

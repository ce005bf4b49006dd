"""The gRPC protocol without I/O, for the registry, the bridge and the sidecar.

The operator image does not include h2, so the operator can import only ``xds_bootstrap``.
"""

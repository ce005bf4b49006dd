"""The gRPC protocol without I/O, for the registry, the bridge and the sidecar.

It has its own HTTP/2 implementation, for the reasons that the architecture page gives.

The operator image does not include ``hpack``, so the operator cannot import ``framing`` or ``http2``.
"""

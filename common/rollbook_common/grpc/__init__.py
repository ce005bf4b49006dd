"""The gRPC protocol without I/O, for the registry, the bridge and the sidecar.

It is built on h2 rather than grpcio, which added 13 MiB of memory and took 200 µs per pushed message in a
one-off measurement. grpcio also cannot adopt a connection that other code has accepted, which the registry
needs in order to serve TLS and plaintext on one port.

The operator image does not include h2, so the operator cannot import ``framing`` or ``http2``.
"""

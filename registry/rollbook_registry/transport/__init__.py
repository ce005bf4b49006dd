"""The registry's network layer: listening ports, TLS, and connection handling.

This package implements the server side of HTTP/1.1, WebSocket, and gRPC, and leaves the meaning of
requests to :mod:`rollbook_registry.api`. All TCP connections share one monitor, which enforces connection
limits and timeouts so that slow or excessive clients cannot exhaust the registry.
"""

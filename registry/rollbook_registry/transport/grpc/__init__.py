"""A minimal gRPC server that is independent of the services it hosts.

:mod:`rollbook_common.grpc` implements the protocol without I/O. ``connection`` connects it to asyncio and
dispatches calls, and ``port`` listens for clients. An API supplies its handlers through the types in
``methods``.
"""

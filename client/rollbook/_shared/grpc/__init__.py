"""The gRPC protocol without I/O, for the registry and the bridge. Only their image includes h2."""

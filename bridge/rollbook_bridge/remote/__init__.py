"""The client for the remote side, which is Nacos, r-nacos or another Rollbook installation.

:mod:`.listings` is the entry point. It lists services and configurations through :mod:`.http_and_login`,
because the gRPC API can list only the services of a known group, and opens a connection
(:mod:`.grpc_requests`) for everything else. A connection sends its requests through a :mod:`.grpc_channel`,
which connects :mod:`.grpc_framing` to asyncio.

Every failure is a :class:`~rollbook.errors.Problem` with one of these codes:

- ``registry_unreachable``: the request may succeed on a new connection.
- ``unauthenticated``, ``forbidden``: the login failed, or the user lacks a permission.
- ``bad_value``, ``precondition_failed``: the server rejected this particular request.
- ``limit_reached``, ``internal``: the request may succeed later, and the connection remains usable.
"""

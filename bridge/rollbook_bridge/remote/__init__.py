"""The client for the remote side, which is Nacos, r-nacos or another Rollbook installation.

:mod:`.server` is the entry point. It lists services and configurations through :mod:`.http_api`, because the
gRPC API cannot list them, and opens a :mod:`.connection` for everything else. A connection sends its requests
through a :mod:`.channel`, which connects :mod:`.framing` to asyncio.

Every failure is a :class:`~rollbook.errors.Problem` with one of these codes:

- ``registry_unreachable``: the request may succeed on a new connection.
- ``unauthenticated``, ``forbidden``: the login failed, or the user lacks a permission.
- ``bad_value``, ``precondition_failed``: the server rejected this particular request.
- ``limit_reached``, ``internal``: the request may succeed later, and the connection remains usable.
"""

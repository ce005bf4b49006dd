"""The client for the remote side, which is Nacos, r-nacos or another Rollbook installation.

:mod:`.listings` is the entry point. It lists services and configurations through :mod:`.http_and_login`,
because the gRPC API can list only the services of a known group, and opens a connection
(:mod:`.grpc_requests`) for everything else. A connection sends its requests through a :mod:`.grpc_channel`,
which connects :mod:`.grpc_framing` to asyncio.

``rollbook migration status`` uses the same listings and the same :mod:`.instance_catalog` as the bridge. It
also reads :mod:`.gray_releases`, :mod:`.accounts` and :mod:`.node_state`, which the bridge does not copy.

Every failure is a :class:`~rollbook.errors.Problem` with one of these codes:

- ``registry_unreachable``: the request may succeed on a new connection.
- ``unauthenticated``, ``forbidden``: the login failed, or the user lacks a permission.
- ``bad_value``, ``precondition_failed``: the server rejected this particular request.
- ``not_found``: the server does not support the endpoint.
- ``limit_reached``, ``internal``: the request may succeed later, and the connection remains usable.

The servers differ in ways that affect the copies:

- Nacos hides disabled instances from subscribers, so their copies are removed. r-nacos also hides unhealthy
  instances.
- Nacos 2 does not announce a change to only the description or tags of a configuration. That change is
  imported with the next content change or reconnection.
- r-nacos ignores compare-and-set, so a merge can overwrite a Dubbo mapping that a provider writes at the same
  moment. Its listings include the content of every configuration, which makes polling more expensive.
"""

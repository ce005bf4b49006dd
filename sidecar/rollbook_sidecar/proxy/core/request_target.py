"""Determines which service a proxied request is addressed to.

Two forms are accepted. The second is sent by clients that use the sidecar as their HTTP proxy::

    GET /proxy/orders/items?page=2
    GET http://orders.rollbook/items?page=2

Any other target is rejected. The proxy only connects to registered instances, never to an address taken from
the request, so it cannot be used as an open proxy.
"""

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

from rollbook.caches import bounded_cache
from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import ServiceKey, parse_service_name
from rollbook_common.net.browser_origin import SERVICE_HOST_SUFFIX
from rollbook_sidecar.discovery.service_hosts import parse_service_host

SERVICE_HOST_FORMAT: Final = (
    "{service}.rollbook, optionally with .{group}.group and .{namespace}.ns before .rollbook"
)

_PROXY_PATH: Final = re.compile(r"(?:/namespaces/([^/?#]+))?/proxy/([^/?#]+)(/[^?#]*)?(\?[^#]*)?")
_ABSOLUTE_URL: Final = re.compile(r"([^:/?#]+)://([^/?#]*)(/[^?#]*)?(\?[^#]*)?")


class RequestTarget(NamedTuple):
    """The destination of a proxied request.

    Attributes:
        target: the path and query to send to the instance, exactly as the client sent them.
        host: the host from an absolute URL, or an empty string if the service was named in the path.
        prefix: the part of the client's path that names the service, such as ``/proxy/orders``, if any.
        has_path: whether a path follows the prefix.
    """

    service: ServiceKey
    target: str
    host: str
    prefix: str = ""
    has_path: bool = True


def parse_request_target(method: str, raw_target: str, default_namespace: str) -> RequestTarget:
    if method == "CONNECT":
        raise Problem(
            "not_supported",
            "the proxy does not support CONNECT tunnels, so it cannot carry TLS or gRPC",
            accepted=f"a request to http://{{service}}{SERVICE_HOST_SUFFIX}/..., "
            "xDS for gRPC (see --xds-port), "
            "or a direct connection to the instance returned by /services/{service}/pick",
        )
    if method == "TRACE":
        raise Problem(
            "method_not_allowed",
            "the proxy does not forward TRACE requests, because the response could expose credentials",
            accepted="any other method",
        )
    found = _PROXY_PATH.match(raw_target)
    if found is not None:
        namespace, service, path, query = found.groups()
        return RequestTarget(
            _parse_path_service(service, namespace or default_namespace),
            f"{path or '/'}{query or ''}",
            "",
            raw_target[: found.end(2)],
            bool(path),
        )
    found = _ABSOLUTE_URL.match(raw_target)
    if found is None:
        raise Problem("not_found", f"no such endpoint: {raw_target[:80]}", accepted="/proxy/{service}/...")
    scheme, authority, path, query = found.groups()
    if scheme.lower() != "http":
        raise Problem(
            "not_supported", f"the proxy does not support the {scheme[:20]} scheme", accepted="http://"
        )
    # For OPTIONS, the last proxy must replace an empty path with "*" (RFC 9112, section 3.2.4).
    path = path or ("*" if method == "OPTIONS" and not query else "/")
    return RequestTarget(_parse_host_service(authority, default_namespace), f"{path}{query or ''}", authority)


@bounded_cache(maxsize=1024)
def _parse_path_service(text: str, default_namespace: str) -> ServiceKey:
    return parse_service_name(unquote(text), "service", default_namespace)


@bounded_cache(maxsize=1024)
def _parse_host_service(authority: str, default_namespace: str) -> ServiceKey:
    host, _, port = authority.partition(":")
    if "@" in authority or not host.lower().endswith(SERVICE_HOST_SUFFIX):
        raise Problem(
            "forbidden",
            f"the proxy only forwards to Rollbook services, and {authority[:80]!r} is not a service host",
            field="host",
            accepted=f"{SERVICE_HOST_FORMAT}; add other hosts to no_proxy",
        )
    if port not in {"", "80"}:
        raise bad_value(
            "host", authority, "a host without a port, because the proxy uses the instance's port"
        )
    return parse_service_host(host, default_namespace)

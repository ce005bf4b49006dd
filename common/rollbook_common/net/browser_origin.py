"""Protects local servers against cross-site requests and DNS rebinding.

Without these checks, any web page could access a registry or sidecar that runs on the same machine as the
visitor's browser.
"""

import ipaddress
import re
from collections.abc import Collection
from typing import Final

from rollbook.caches import bounded_cache
from rollbook.errors import Problem

_PRIVATE_SUFFIXES: Final = (
    ".internal",
    ".localdomain",
    ".dns.podman",
    ".orb.local",
    ".svc",
    ".default",
    ".cluster.local",
)

_NETWORK_SUFFIX: Final = re.compile(r"(?!xn--)[^_-]*[_-]")
"""Matches a label that cannot be a top-level domain, like the container network in ``nacos.shop_default``."""

SERVICE_HOST_SUFFIX: Final = ".rollbook"


def check_browser_origin(headers: dict[bytes, bytes], allowed_hosts: Collection[str] | None) -> None:
    """Raise a 403 ``Problem`` if a request may have come from a web page on another site.

    A page can attack in two ways. It can make its own host name resolve to 127.0.0.1 (DNS rebinding), which
    the ``Host`` header reveals. It can also send a request that needs no CORS preflight directly to
    127.0.0.1, which ``Sec-Fetch-Site`` or ``Origin`` reveals. Gateways legitimately forward those two
    headers, so they are allowed if the request also has a forwarding header, which a page cannot set without
    a preflight.

    Args:
        headers: the request headers, with lowercase names.
        allowed_hosts: additional names to accept in ``Host``. ``None`` accepts any name, and is meant for
            servers that are not restricted to loopback.
    """
    host = headers.get(b"host")
    if (
        host is not None
        and allowed_hosts is not None
        and not _is_address_or_own_name(host)
        and _strip_port(host) not in allowed_hosts
    ):
        raise Problem(
            "forbidden",
            f"host {host.decode(errors='replace')[:80]!r} is not an allowed name for this machine",
            field="Host",
            accepted="localhost, an IP address, or a name listed in the sidecar's --proxy-hosts",
        )
    if headers.get(b"sec-fetch-site") == b"cross-site" or _is_foreign_origin(
        headers.get(b"origin"), host, allowed_hosts or ()
    ):
        if headers.keys() & {b"forwarded", b"x-forwarded-for", b"via"}:
            return
        raise Problem(
            "forbidden",
            "cross-site requests from a browser are not allowed",
            accepted="a request from a non-browser client; a gateway that forwards Origin or Sec-Fetch-Site "
            "must also send Forwarded, X-Forwarded-For or Via",
        )


def is_allowed_host(host: bytes | None, allowed_hosts: Collection[str]) -> bool:
    """Return whether a ``Host`` header is safe from DNS rebinding.

    A rebinding attack differs from a legitimate request only in ``Host``, which contains the attacker's
    public domain. Public names are therefore accepted only if they are listed in ``allowed_hosts``. An entry
    such as ``.staging`` accepts all names that have this last label.
    """
    if not host or _is_address_or_own_name(host):
        return True
    name = _strip_port(host)
    label = name.rpartition(".")[2]
    if _NETWORK_SUFFIX.match(label) or f".{label}" in allowed_hosts:
        return True
    return "." not in name or name.endswith(_PRIVATE_SUFFIXES) or name in allowed_hosts


@bounded_cache(maxsize=256)
def _strip_port(host: bytes) -> str:
    text = host.decode("ascii", "replace").lower()
    if text.startswith("["):
        return text[1:].partition("]")[0]
    return text.partition(":")[0].removesuffix(".")


@bounded_cache(maxsize=256)
def _is_address_or_own_name(host: bytes) -> bool:
    return _is_loopback_host(host) or _parse_host_address(_strip_port(host)) is not None


@bounded_cache(maxsize=256)
def _is_loopback_host(host: bytes) -> bool:
    name = _strip_port(host)
    if name == "localhost" or name.endswith((".localhost", SERVICE_HOST_SUFFIX)):
        return True
    address = _parse_host_address(name)
    return address is not None and address.is_loopback


def _parse_host_address(name: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(name)
    except ValueError:
        return None


def _is_foreign_origin(
    origin: bytes | None, request_host: bytes | None, allowed_hosts: Collection[str]
) -> bool:
    if origin is None:
        return False
    host = origin.rpartition(b"//")[2]
    name = _strip_port(host)
    return not (
        _is_loopback_host(host)
        or name in allowed_hosts
        or (request_host is not None and name == _strip_port(request_host))
    )

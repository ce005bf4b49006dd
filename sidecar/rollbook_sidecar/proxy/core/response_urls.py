"""Translates the URLs and cookie paths in an instance's response headers into those that the client uses.

An instance does not know that its root is ``/proxy/orders/`` for the client. Without translation, a redirect
would lead to the sidecar's own endpoints, and a cookie would be sent to every service or to none.

An application that knows about the proxy can add the prefix itself, or redirect to another service, so paths
under ``/proxy/`` are left alone.
"""

import re
from typing import Final

from rollbook_sidecar.proxy import PROXY_PATH_PREFIX
from rollbook_sidecar.proxy.core.request_target import RequestTarget

_URL_HEADER: Final = re.compile(
    r"^((?:content-)?location: |refresh: [0-9.]+ *[;,] *url *= *['\"]?)([^\r]*)", re.IGNORECASE | re.MULTILINE
)
_COOKIE_HEADER: Final = re.compile(r"^(set-cookie: )([^\r]*)", re.IGNORECASE | re.MULTILINE)
_URL_PARTS: Final = re.compile(r"([a-z][a-z0-9+.-]*:)?(?://([^/?#]*))?([^?#]*)(.*)", re.IGNORECASE)


def translate_header_lines(lines: bytes, target: RequestTarget, authority: str) -> bytes:
    """Translate the header lines of a response from the instance whose host and port are ``authority``."""
    text = lines.decode("utf-8", "surrogateescape")
    text = _URL_HEADER.sub(lambda found: found[1] + _translate_url(found[2], target, authority), text)
    if target.prefix:
        text = _COOKIE_HEADER.sub(
            lambda found: found[1] + _translate_cookie(found[2], target, authority), text
        )
    return text.encode("utf-8", "surrogateescape")


def _translate_url(url: str, target: RequestTarget, authority: str) -> str:
    # urlsplit() and urljoin() would drop empty path segments and an empty query.
    scheme, host, path, rest = _URL_PARTS.findall(url)[0]
    if scheme or host:
        if scheme.lower() not in {"", "http:"} or authority.lower() not in {
            host.lower(),
            f"{host.lower()}:80",
        }:
            return url
    elif not (path and target.prefix):
        return url
    elif not path.startswith("/"):
        directory = target.target.partition("?")[0].rpartition("/")[0]
        return f"{target.prefix}{_remove_dot_segments(f'{directory}/{path}')}{rest}"
    path = _remove_dot_segments(path)
    if not target.prefix:
        return f"http://{target.host}{path}{rest}"
    return f"{_add_prefix(path, target)}{rest}"


def _add_prefix(path: str, target: RequestTarget) -> str:
    # If the forwarded path starts with /proxy/, the instance has its own routes there. In that case, only a
    # path with this service's full prefix is treated as already translated.
    known = f"{target.prefix}/" if target.target.startswith(PROXY_PATH_PREFIX) else PROXY_PATH_PREFIX
    return path if f"{path}/".startswith((known, f"{target.prefix}/")) else f"{target.prefix}{path}"


def _remove_dot_segments(path: str) -> str:
    """Resolve ``.`` and ``..``, which could otherwise climb out of the prefix (RFC 3986, section 5.2.4)."""
    kept: list[str] = []
    dots = ""
    for segment in path.split("/")[1:]:
        dots = segment.lower().replace("%2e", ".")
        if dots == "..":
            del kept[-1:]
        elif dots != ".":
            kept.append(segment)
    if dots in {".", ".."}:
        kept.append("")
    return "/" + "/".join(kept)


def _translate_cookie(cookie: str, target: RequestTarget, authority: str) -> str:
    if cookie.lower().startswith("__host-"):
        # Clients reject such a cookie unless its path is "/".
        return cookie
    pair, *attributes = cookie.split(";")
    kept = [pair]
    path = ""
    for attribute in attributes:
        name, _, value = (part.strip() for part in attribute.partition("="))
        if name.lower() == "path":
            path = value
        # The client would reject a cookie for the instance's host, because it connected to the sidecar.
        elif name and (name.lower(), value.lower()) != ("domain", authority.rpartition(":")[0].lower()):
            kept.append(attribute)
    if path.startswith("/") and path != "/":
        kept.append(f" Path={_add_prefix(path, target)}")
    # After a request for /proxy/orders, the default path would be /proxy (RFC 6265, section 5.1.4).
    elif path == "/" or not target.has_path:
        kept.append(f" Path={target.prefix}")
    return ";".join(kept)

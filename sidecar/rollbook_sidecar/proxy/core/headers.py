"""Rewrites the headers and body framing of proxied messages.

The proxy regenerates the start line and the framing headers from the parsed message instead of copying them.
This guarantees that the next hop agrees on where the message ends, which prevents request smuggling (RFC
9112, section 11.2). Hop-by-hop headers are removed (RFC 9110, section 7.6.1).
"""

from collections.abc import Iterable
from typing import Final

from rollbook.errors import Problem

VIA_LINE: Final = b"Via: 1.1 rollbook\r\n"

IDEMPOTENT_HEADER: Final = b"x-rollbook-idempotent"
DEADLINE_HEADER: Final = b"x-rollbook-deadline"
BALANCING_KEY_HEADER: Final = b"x-rollbook-key"
SELECTOR_HEADER: Final = b"x-rollbook-selector"

_HOP_BY_HOP_HEADERS: Final = frozenset(
    b"connection keep-alive proxy-authenticate proxy-authorization proxy-connection te trailer "
    b"transfer-encoding upgrade".split()
)
_OWN_HEADERS: Final = {IDEMPOTENT_HEADER, DEADLINE_HEADER, BALANCING_KEY_HEADER, SELECTOR_HEADER}
_DROPPED_HEADERS: Final = (
    _HOP_BY_HOP_HEADERS | _OWN_HEADERS | frozenset(b"content-length host max-forwards".split())
)
URL_HEADERS: Final = frozenset(b"content-location location refresh set-cookie".split())
"""The response headers that ``response_urls`` translates."""
_INSPECTED_HEADERS: Final = (
    _DROPPED_HEADERS
    | URL_HEADERS
    | frozenset(b"expect forwarded origin sec-fetch-site via x-forwarded-for".split())
)
_MAX_FORWARDS_DIGITS: Final = 9
_KNOWN_CONNECTION_OPTIONS: Final = frozenset({b"close", b"keep-alive", b"upgrade", b""})


def filter_headers(fields: Iterable[tuple[bytes, bytes]]) -> tuple[bytes, dict[bytes, bytes]]:
    """Return the header lines to forward, and the values that the proxy inspects, keyed by lowercase name.

    Raises:
        ValueError: a header contains a line break or NUL. aiohttp parses responses leniently, so forwarding
            such a value would allow header injection.
    """
    lines = []
    found: dict[bytes, bytes] = {}
    for name, value in fields:
        low = name.lower()
        if low in _INSPECTED_HEADERS:
            found[low] = b"%b,%b" % (found[low], value) if low in found else value
            if low in _DROPPED_HEADERS:
                continue
        lines.append(b"%b: %b\r\n" % (name, value))
    connection = found.get(b"connection")
    if connection is not None:
        nominated = parse_header_options(connection) - _KNOWN_CONNECTION_OPTIONS
        if nominated:
            lines = [line for line in lines if line.partition(b":")[0].lower() not in nominated]
    passed = b"".join(lines)
    if not passed.count(b"\n") == passed.count(b"\r") == len(lines) or b"\0" in passed:
        raise ValueError("a header value contains a line break or NUL character")
    return passed, found


def parse_header_options(value: bytes) -> set[bytes]:
    return {option.strip().lower() for option in value.split(b",")}


def is_chunked_request(header_values: dict[bytes, bytes]) -> bool:
    encoding = header_values.get(b"transfer-encoding")
    if encoding is None:
        return False
    if encoding.strip().lower() != b"chunked":
        raise Problem(
            "not_supported",
            "the proxy supports only the chunked transfer encoding",
            field="Transfer-Encoding",
            accepted="chunked; for compression, use Content-Encoding, which is forwarded unchanged",
        )
    return True


def make_framing_header(header_values: dict[bytes, bytes], *, chunked: bool) -> bytes:
    if chunked:
        return b"Transfer-Encoding: chunked\r\n"
    length = header_values.get(b"content-length")
    # Normalize the number, because some servers interpret a leading zero as octal.
    return b"" if length is None else b"Content-Length: %d\r\n" % int(length)


def make_max_forwards_header(method: str, header_values: dict[bytes, bytes]) -> bytes | None:
    """Return the decremented header, or ``None`` if this is the last hop (RFC 9110, section 7.6.2)."""
    left = header_values.get(b"max-forwards")
    if left is None:
        return b""
    if method == "OPTIONS" and left.isdigit():
        if not int(left[:_MAX_FORWARDS_DIGITS]):
            return None
        left = b"%d" % (int(left[:_MAX_FORWARDS_DIGITS]) - 1)
    return b"Max-Forwards: %b\r\n" % left


def frame_body_part(data: bytes, *, chunked: bool) -> bytes:
    """Frame one part of a body. An empty part terminates a chunked body (RFC 9112, section 7.1)."""
    return b"%x\r\n%b\r\n" % (len(data), data) if chunked else data


def frame_whole_body(data: bytes, *, chunked: bool) -> bytes:
    end = frame_body_part(b"", chunked=chunked)
    return frame_body_part(data, chunked=chunked) + end if data else end

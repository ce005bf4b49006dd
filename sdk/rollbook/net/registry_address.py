"""Parses and validates registry addresses and credentials."""

import base64
from typing import Final
from urllib.parse import urlsplit

from rollbook.errors import Problem, bad_value, missing_value
from rollbook.model.identifiers import format_url_host

DEFAULT_SESSION_PORT: Final = 7848

DEFAULT_HTTP_PORT: Final = 8848

ACCEPTED_CREDENTIALS: Final = "a printable ASCII token without spaces, or NAME:PASSWORD on a single line"

_WEBSOCKET_SCHEMES: Final = {"rollbook": "ws", "rollbooks": "wss", "ws": "ws", "wss": "wss"}


def parse_session_url(address: str) -> str:
    """Convert an address such as ``rollbook://host:port``, ``host:port`` or ``host`` to a WebSocket URL."""
    accepted = (
        "host, host:port, rollbook(s)://host:port or ws(s)://host:port, with IPv6 addresses in brackets"
    )
    text = address.strip()
    text = text if "://" in text else f"rollbook://{text}"
    try:
        parts = urlsplit(text)
        port = parts.port or DEFAULT_SESSION_PORT
    except ValueError:
        raise bad_value("registry", address, accepted) from None
    scheme = _WEBSOCKET_SCHEMES.get(parts.scheme)
    extra = parts.path not in {"", "/"} or parts.query or parts.fragment or parts.username is not None
    if scheme is None or not parts.hostname or " " in parts.hostname or extra:
        raise bad_value("registry", address, accepted)
    return f"{scheme}://{format_url_host(parts.hostname)}:{port}/session"


def make_http_url(session_url: str, port: int) -> str:
    parts = urlsplit(session_url)
    scheme = "https" if parts.scheme == "wss" else "http"
    return f"{scheme}://{format_url_host(parts.hostname or '')}:{port}"


def guess_http_urls(session_url: str) -> list[str]:
    """Return candidate URLs for the HTTP API of a session's registry, with the most likely URL first."""
    own = urlsplit(session_url).port or DEFAULT_SESSION_PORT
    # The default session port does not serve the HTTP API, but any other port might serve both.
    ports = [DEFAULT_HTTP_PORT] if own == DEFAULT_SESSION_PORT else dict.fromkeys((own, DEFAULT_HTTP_PORT))
    return [make_http_url(session_url, port) for port in ports]


def check_registry_addresses(addresses: tuple[str, ...], field: str) -> None:
    if not addresses:
        raise missing_value(field, "one or more addresses in the form host[:port]")
    for address in addresses:
        try:
            parse_session_url(address)
        except Problem as problem:
            raise bad_value(field, address, problem.accepted) from None


def are_valid_credentials(text: str) -> bool:
    # Tokens cannot contain a colon (RFC 6750, section 2.1), so a colon indicates NAME:PASSWORD. Passwords can
    # contain almost any character.
    if ":" in text:
        return len(text.splitlines()) == 1
    return bool(text) and text.isascii() and text.isprintable() and " " not in text


def make_authorization_header(credentials: str) -> str:
    """Return the ``Authorization`` header value for a token or for ``NAME:PASSWORD``.

    Raises:
        ValueError: If the credentials are malformed. The message does not include them.
    """
    if not are_valid_credentials(credentials):
        raise ValueError(f"invalid credentials: must be {ACCEPTED_CREDENTIALS}")
    if ":" in credentials:
        return f"Basic {base64.b64encode(credentials.encode()).decode()}"
    return f"Bearer {credentials}"

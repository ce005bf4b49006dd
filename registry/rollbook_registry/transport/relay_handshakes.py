"""Recognizes and completes the WebSocket handshake of a sidecar's relay without aiohttp.

After a restart, every Nacos connection in the cluster sends this request at once. With aiohttp, it takes
almost as much time as the TLS handshake. A request that differs from a sidecar's still goes to aiohttp.
"""

import base64
import hashlib
import re
from typing import Final

from rollbook.protocol import CLIENT_HEADER
from rollbook_common.net.nacos_relay import GRPC_SUBPROTOCOL, HTTP_SUBPROTOCOL

WEBSOCKET_KEY: Final = re.compile(r"[0-9A-Za-z+/]{22}==")

CLIENT_HEADER_NAME: Final = CLIENT_HEADER.lower().encode()

_ACCEPT_SUFFIX: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455, section 1.3

_FIXED_HEADERS: Final = {b"upgrade": b"websocket", b"connection": b"Upgrade", b"sec-websocket-version": b"13"}
_REQUIRED_NAMES: Final = {*_FIXED_HEADERS, b"host", b"sec-websocket-key", b"sec-websocket-protocol"}
_ALLOWED_NAMES: Final = {*_REQUIRED_NAMES, b"authorization", b"user-agent", CLIENT_HEADER_NAME}


def is_relay_handshake(headers: dict[bytes, bytes]) -> bool:
    return (
        _REQUIRED_NAMES <= headers.keys() <= _ALLOWED_NAMES
        and _FIXED_HEADERS.items() <= headers.items()
        and headers[b"sec-websocket-protocol"].decode() in {GRPC_SUBPROTOCOL, HTTP_SUBPROTOCOL}
        and WEBSOCKET_KEY.fullmatch(headers[b"sec-websocket-key"].decode()) is not None
    )


def encode_handshake_response(headers: dict[bytes, bytes]) -> bytes:
    digest = hashlib.sha1(headers[b"sec-websocket-key"] + _ACCEPT_SUFFIX, usedforsecurity=False).digest()
    return (
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Accept: %b\r\nSec-WebSocket-Protocol: %b\r\n\r\n"
    ) % (base64.b64encode(digest), headers[b"sec-websocket-protocol"])

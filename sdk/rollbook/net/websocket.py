"""A minimal WebSocket client (RFC 6455) that exchanges complete messages and supports no extensions.

It exists to keep the sidecar small. In a 20 MiB sidecar, the core of the ``websockets`` package was measured
to add 2.4 MiB, and the aiohttp client to cost a third of the memory.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import hashlib
import ipaddress
import os
import socket
import ssl
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

import aiohappyeyeballs
import msgspec

from rollbook import timeouts
from rollbook.errors import ProblemDetails
from rollbook.model.identifiers import format_url_host
from rollbook.net import dns

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from rollbook.net.dns import AddressInfo

_WEBSOCKET_GUID: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_MAX_REFUSAL_BYTES: Final = 4096

OPCODE_BINARY: Final = 0x2
_CONTINUATION, _TEXT, _CLOSE, _PING, _PONG = 0x0, 0x1, 0x8, 0x9, 0xA
_LAST: Final = 0x80
_MASKED: Final = 0x80
_MAX_CONTROL: Final = 125
_TWO_BYTES: Final = 126
_EIGHT_BYTES: Final = 127

CLOSE_NORMAL: Final = 1000
CLOSE_ABNORMAL: Final = 1006
"""Close code for a connection that ended without a close frame."""


class WebSocketError(ConnectionError):
    """The server rejected the handshake or violated the WebSocket protocol."""


class RegistryUnavailableError(WebSocketError):
    """The server responded with status 503. Another replica may accept the connection."""


class ClientWebSocket:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, max_size: int) -> None:
        self.close_code = CLOSE_ABNORMAL
        self._reader = reader
        self._writer = writer
        self._max_size = max_size
        self._close_received = False

    async def receive_websocket_message(self) -> bytes | None:
        """Return the next message, or ``None`` if the connection has closed.

        Canceling this call can leave a frame partially read, so do not use the connection afterward.
        """
        parts: list[bytes] = []
        size = 0
        try:
            while True:
                last, kind, payload = await self._read_websocket_frame(self._max_size - size)
                if kind == _PING:
                    self._write_websocket_frame(_PONG, payload)
                elif kind == _CLOSE:
                    self.close_code = int.from_bytes(payload[:2]) if payload else CLOSE_NORMAL
                    self._close_received = True
                    self._write_websocket_frame(_CLOSE, payload[:2])
                    return None
                elif kind != _PONG:
                    if (kind == _CONTINUATION) is not bool(parts):
                        raise WebSocketError("received message fragments out of sequence")
                    parts.append(payload)
                    size += len(payload)
                    if last:
                        return parts[0] if len(parts) == 1 else b"".join(parts)
        except asyncio.IncompleteReadError:
            return None

    async def send_websocket_message(self, message: bytes, *, text: bool = False) -> None:
        """Send a message, waiting for the write buffer to drain if the server is reading slowly."""
        self._write_websocket_frame(_TEXT if text else OPCODE_BINARY, message)
        await self._writer.drain()

    async def aclose(self, timeout: float) -> None:
        """Send a close frame, and wait up to ``timeout`` seconds for the server to close the connection."""
        try:
            with contextlib.suppress(OSError):
                if not self._close_received:
                    self._write_websocket_frame(_CLOSE, CLOSE_NORMAL.to_bytes(2))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout):
                        while await self._reader.read(65536):
                            pass
        finally:
            # Release the socket even if the caller is canceled.
            self.abort()

    def abort(self) -> None:
        self._writer.transport.abort()

    def _write_websocket_frame(self, kind: int, payload: bytes) -> None:
        if self._writer.is_closing():
            raise ConnectionResetError("the connection is closed")
        self._writer.write(encode_client_frame(kind, payload, os.urandom(4)))

    async def _read_websocket_frame(self, most: int) -> tuple[bool, int, bytes]:
        first, second = await self._reader.readexactly(2)
        kind, size = first & 0x0F, second
        if size == _TWO_BYTES:
            size = int.from_bytes(await self._reader.readexactly(2))
        elif size == _EIGHT_BYTES:
            size = int.from_bytes(await self._reader.readexactly(8))
        if first & 0x70 or second & _MASKED or kind not in _OPCODES:
            raise WebSocketError(f"received an invalid frame header: {first:02x} {second:02x}")
        if kind >= _CLOSE and (size > _MAX_CONTROL or not first & _LAST):
            raise WebSocketError("received an oversized or fragmented control frame")
        if kind < _CLOSE and size > most:
            raise WebSocketError(f"received a message larger than {self._max_size} bytes")
        return bool(first & _LAST), kind, await self._reader.readexactly(size)


_OPCODES: Final = frozenset({_CONTINUATION, _TEXT, OPCODE_BINARY, _CLOSE, _PING, _PONG})


def encode_client_frame(opcode: int, payload: bytes, mask: bytes) -> bytes:
    """Encode a frame with the given four-byte masking key (RFC 6455, section 5.2)."""
    size = len(payload)
    if size <= _MAX_CONTROL:
        head = bytes((_LAST | opcode, _MASKED | size))
    elif size < 1 << 16:
        head = bytes((_LAST | opcode, _MASKED | _TWO_BYTES)) + size.to_bytes(2)
    else:
        head = bytes((_LAST | opcode, _MASKED | _EIGHT_BYTES)) + size.to_bytes(8)
    key = (mask * (size // 4 + 1))[:size]
    # Converting to integers is the fastest way to XOR byte strings in pure Python.
    return head + mask + (int.from_bytes(payload) ^ int.from_bytes(key)).to_bytes(size)


async def connect_websocket(
    url: str,
    *,
    subprotocol: str,
    headers: Mapping[str, str],
    tls: ssl.SSLContext | None,
    shuffle_addresses: Callable[[list[AddressInfo]], None],
    max_size: int,
) -> ClientWebSocket:
    """Open a WebSocket connection.

    Args:
        url: A ``ws://`` or ``wss://`` URL.
        subprotocol: Subprotocol that the server must agree to.
        headers: Additional headers for the handshake request.
        tls: SSL context that verifies the server, or ``None`` to use the system's CAs.
        shuffle_addresses: Function that reorders the host's resolved addresses in place.
        max_size: Maximum size of an incoming message, in bytes.
    """
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port or 0
    found = await _resolve_addresses(host, port)
    shuffle_addresses(found)
    connected = await aiohappyeyeballs.start_connection(
        found * timeouts.ATTEMPTS_PER_ADDRESS, happy_eyeballs_delay=timeouts.NEXT_ADDRESS_DELAY
    )
    context = (tls or _default_tls_context()) if parts.scheme == "wss" else None
    reader, writer = await asyncio.open_connection(
        sock=connected, ssl=context, server_hostname=host if context else None
    )
    try:
        key = base64.b64encode(os.urandom(16))
        lines = [
            f"GET {parts.path or '/'} HTTP/1.1",
            f"Host: {format_url_host(host)}:{port}",
            "Upgrade: websocket",
            "Connection: Upgrade",
            f"Sec-WebSocket-Key: {key.decode()}",
            "Sec-WebSocket-Version: 13",
            f"Sec-WebSocket-Protocol: {subprotocol}",
            *(f"{name}: {value}" for name, value in headers.items()),
        ]
        writer.write("\r\n".join([*lines, "", ""]).encode())
        await _read_handshake(reader, key, subprotocol)
    except BaseException:
        writer.transport.abort()
        raise
    return ClientWebSocket(reader, writer, max_size=max_size)


async def _resolve_addresses(host: str, port: int) -> list[AddressInfo]:
    with contextlib.suppress(ValueError):
        if ipaddress.ip_address(host).version == 4:  # noqa: PLR2004  # IP version number
            return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))]
        if "%" not in host:
            return [(socket.AF_INET6, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port, 0, 0))]
    return await dns.lookup_host(host, port)


@functools.cache
def _default_tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


async def _read_handshake(reader: asyncio.StreamReader, key: bytes, subprotocol: str) -> None:
    try:
        head = await reader.readuntil(b"\r\n\r\n")
    except asyncio.IncompleteReadError:
        raise WebSocketError("the server closed the connection without responding") from None
    except asyncio.LimitOverrunError:
        raise WebSocketError("the server sent an invalid HTTP response") from None
    status, *lines = head.decode("latin-1").rstrip().split("\r\n")
    version, _, rest = status.partition(" ")
    if not version.startswith("HTTP/1."):
        raise WebSocketError("the server sent an invalid HTTP response")
    headers = {
        name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)
    }
    if not rest.startswith(str(HTTPStatus.SWITCHING_PROTOCOLS.value)):
        unavailable = rest.startswith(str(HTTPStatus.SERVICE_UNAVAILABLE.value))
        error = RegistryUnavailableError if unavailable else WebSocketError
        # The CLI detects authentication failures by the prefix "answered 401".
        raise error(f"answered {rest.strip()}{await _read_refusal_reason(reader, headers)}")
    accepts = base64.b64encode(hashlib.sha1(key + _WEBSOCKET_GUID, usedforsecurity=False).digest()).decode()
    if headers.get("sec-websocket-accept") != accepts:
        raise WebSocketError("the server sent an invalid Sec-WebSocket-Accept header")
    if headers.get("sec-websocket-protocol") != subprotocol:
        raise WebSocketError(f"the server does not support the subprotocol {subprotocol}")


async def _read_refusal_reason(reader: asyncio.StreamReader, headers: Mapping[str, str]) -> str:
    length = headers.get("content-length", "")
    if not (length.isdecimal() and 0 < int(length) <= _MAX_REFUSAL_BYTES):
        return ""
    with contextlib.suppress(asyncio.IncompleteReadError, OSError, msgspec.MsgspecError):
        problem = msgspec.json.decode(await reader.readexactly(int(length)), type=ProblemDetails)
        return f": {problem.detail or problem.code}"
    return ""

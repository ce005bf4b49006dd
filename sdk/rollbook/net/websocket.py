"""A WebSocket client that exchanges complete messages and supports no extensions.

The sans-I/O core of ``websockets`` implements the protocol. This module opens the connection and moves the
data.
"""

import asyncio
import contextlib
import ipaddress
import logging
import re
import socket
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final, cast

import aiohappyeyeballs
import msgspec
from websockets.client import ClientProtocol
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Response
from websockets.protocol import State
from websockets.typing import Subprotocol
from websockets.uri import parse_uri

from rollbook import timeouts
from rollbook.errors import ProblemDetails
from rollbook.net import dns
from rollbook.net.dns import AddressInfo
from rollbook.net.tls_context import get_system_context

CLOSE_ABNORMAL: Final = CloseCode.ABNORMAL_CLOSURE.value
"""Close code for a connection that ended without a close frame."""

_READ_SIZE: Final = 65536
_MAX_REFUSAL_BYTES: Final = 4096
_OPEN: Final = State.OPEN  # cached, because enum member lookups are slow
_DATA_OPCODES: Final = (Opcode.BINARY, Opcode.TEXT, Opcode.CONT)

# At the debug level, the library logs the Authorization header and the content of configurations. This logger
# is not registered, so an application's log level does not apply to it.
_LIBRARY_LOG: Final = logging.Logger(__name__, logging.WARNING)  # noqa: LOG001


class WebSocketError(ConnectionError):
    """The server rejected the handshake or violated the WebSocket protocol.

    Attributes:
        status: The HTTP status with which the server rejected the handshake, or ``None`` for other errors.
    """

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


class RegistryUnavailableError(WebSocketError):
    """The server responded with status 503. Another replica may accept the connection."""


class ClientWebSocket:
    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, protocol: ClientProtocol
    ) -> None:
        self.close_code = CLOSE_ABNORMAL
        self.response_headers: dict[str, str] = {}
        """The headers of the handshake response, with lowercase names."""
        self._reader = reader
        self._writer = writer
        self._protocol = protocol
        self._frames: deque[Frame] = deque()

    async def perform_handshake(self, subprotocol: str, headers: Mapping[str, str]) -> None:
        protocol = self._protocol
        request = protocol.connect()
        request.headers.update(headers)
        protocol.send_request(request)
        self._flush()
        # The library accepts only HTTP/1.1, but some proxies send their error responses as HTTP/1.0.
        data = re.sub(rb"\AHTTP/1\.0", b"HTTP/1.1", await self._reader.read(_READ_SIZE))
        while True:
            self._feed(data)
            if events := protocol.events_received():
                break
            if not data:
                raise WebSocketError("the server closed the connection without responding")
            if protocol.handshake_exc is not None:
                raise WebSocketError("the server sent an invalid HTTP response")
            data = await self._reader.read(_READ_SIZE)
        response = cast("Response", events[0])
        self._frames.extend(cast("list[Frame]", events[1:]))
        if response.status_code != HTTPStatus.SWITCHING_PROTOCOLS:
            raise _make_refusal_error(response)
        if response.headers.get_all("Sec-WebSocket-Protocol") != [subprotocol]:
            raise WebSocketError(f"the server does not support the subprotocol {subprotocol}")
        if protocol.handshake_exc is not None:
            raise WebSocketError(f"the WebSocket handshake failed: {protocol.handshake_exc}")
        self.response_headers = {name.lower(): value for name, value in response.headers.raw_items()}

    async def receive_websocket_message(self) -> bytes | None:
        """Return the next message, or ``None`` if the connection has closed.

        Canceling this call can lose part of a message, so do not use the connection afterward.
        """
        protocol = self._protocol
        fragments = bytearray()
        while True:
            while self._frames:
                frame = self._frames.popleft()
                if frame.opcode in _DATA_OPCODES:
                    if frame.fin:
                        return b"".join((fragments, frame.data))
                    fragments += frame.data
            # Reply to a close frame only after the caller has received all messages that preceded it.
            self._flush()
            if protocol.state is not _OPEN:
                break
            self._feed(await self._reader.read(_READ_SIZE))
            self._frames.extend(cast("list[Frame]", protocol.events_received()))
        if protocol.state is not State.CLOSED:
            protocol.receive_eof()
        received, sent = protocol.close_exc.rcvd, protocol.close_exc.sent
        if received is not None:
            has_code = received.code != CloseCode.NO_STATUS_RCVD
            self.close_code = int(received.code if has_code else CloseCode.NORMAL_CLOSURE)
        elif sent is not None and sent.code != CloseCode.NORMAL_CLOSURE:
            raise WebSocketError(f"received an invalid frame: {sent.reason}")
        return None

    async def send_websocket_message(self, message: bytes, *, text: bool = False) -> None:
        """Send a message, waiting for the write buffer to drain if the server is reading slowly.

        If the connection is closing, the message is dropped, so that the remaining messages can be received.
        """
        if self._writer.is_closing():
            raise ConnectionResetError("the connection is closed")
        if self._protocol.state is _OPEN:
            (self._protocol.send_text if text else self._protocol.send_binary)(message)
            self._flush()
            await self._writer.drain()

    async def aclose(self, timeout: float) -> None:
        """Send a close frame, and wait up to ``timeout`` seconds for the server to close the connection."""
        try:
            with contextlib.suppress(OSError):  # includes TimeoutError
                if self._protocol.state is _OPEN:
                    self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
                self._flush()
                async with asyncio.timeout(timeout):
                    while await self._reader.read(_READ_SIZE):
                        pass
        finally:
            # Release the socket even if the caller is canceled.
            self.abort()

    def abort(self) -> None:
        self._writer.transport.abort()

    def _feed(self, data: bytes) -> None:
        if data:
            self._protocol.receive_data(data)
        else:
            self._protocol.receive_eof()

    def _flush(self) -> None:
        for data in self._protocol.data_to_send():
            if data and not self._writer.is_closing():
                self._writer.write(data)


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
        tls: SSL context that verifies the server, or ``None`` to use the system's CAs.
    """
    uri = parse_uri(url)
    found = await _resolve_addresses(uri.host, uri.port)
    shuffle_addresses(found)
    connected = await aiohappyeyeballs.start_connection(
        found * timeouts.ATTEMPTS_PER_ADDRESS, happy_eyeballs_delay=timeouts.NEXT_ADDRESS_DELAY
    )
    context = (tls or get_system_context()) if uri.secure else None
    reader, writer = await asyncio.open_connection(
        sock=connected, ssl=context, server_hostname=uri.host if context else None
    )
    protocol = ClientProtocol(
        uri, subprotocols=[Subprotocol(subprotocol)], max_size=max_size, logger=_LIBRARY_LOG
    )
    websocket = ClientWebSocket(reader, writer, protocol)
    try:
        await websocket.perform_handshake(subprotocol, headers)
    except BaseException:
        websocket.abort()
        raise
    return websocket


async def _resolve_addresses(host: str, port: int) -> list[AddressInfo]:
    with contextlib.suppress(ValueError):
        if ipaddress.ip_address(host).version == 4:  # noqa: PLR2004  # IP version number
            return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))]
        if "%" not in host:
            return [(socket.AF_INET6, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port, 0, 0))]
    return await dns.lookup_host(host, port)


def _make_refusal_error(response: Response) -> WebSocketError:
    status = response.status_code
    message = f"answered {status} {response.reason_phrase}".strip()
    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        problem = msgspec.json.decode((response.body or b"")[:_MAX_REFUSAL_BYTES], type=ProblemDetails)
        message += f": {problem.detail or problem.code}"
    error = RegistryUnavailableError if status == HTTPStatus.SERVICE_UNAVAILABLE else WebSocketError
    return error(message, status)

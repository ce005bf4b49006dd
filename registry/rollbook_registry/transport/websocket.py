"""A server-side WebSocket that does not need a task per connection.

aiohttp parses the frames, but its queue and coroutines are bypassed. Incoming messages go directly to a
listener, and outgoing frames go directly to the transport. Large inputs are parsed in slices so that one
connection cannot monopolize the event loop.

After the handshake, this module installs its own protocol on the transport, and the HTTP handler returns.
The previous protocol is still notified of flow control and disconnection, so that connection limits and
timeouts continue to work.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, cast

import structlog
from aiohttp import WebSocketError, WSCloseCode, WSMsgType, web

from rollbook.model.identifiers import unmap_ipv4
from rollbook_common.net.aiohttp_internals import (
    FrameReader,
    ServerProtocol,
    WebSocketHandshake,
    detach_connection,
    is_writing_paused,
    make_frame_reader,
)

log = structlog.get_logger("rollbook.connections")

TEXT_OPCODE: Final = 0x1
BINARY_OPCODE: Final = 0x2
_CLOSE_OPCODE: Final = 0x8
_PONG_OPCODE: Final = 0xA
_FINAL_BIT: Final = 0x80

PARSE_SLICE_BYTES: Final = 16 * 1024
"""Bytes to parse before yielding to the event loop. This is about a hundred small frames."""

CLOSE_HANDSHAKE_TIMEOUT: Final = 2.0
"""Seconds to wait for the client's close frame."""

MAX_REASON_BYTES: Final = 123
"""The longest close reason that fits in a control frame (RFC 6455, section 5.5)."""

_SHORT, _LONG = 126, 1 << 16


def encode_websocket_frame(opcode: int, payload: bytes) -> bytes:
    return _encode_head(opcode, len(payload)) + payload


def _encode_head(opcode: int, size: int) -> bytes:
    if size < _SHORT:
        return bytes((_FINAL_BIT | opcode, size))
    if size < _LONG:
        return bytes((_FINAL_BIT | opcode, 126)) + size.to_bytes(2)
    return bytes((_FINAL_BIT | opcode, 127)) + size.to_bytes(8)


class WebSocketListener(Protocol):
    """Receives the events of a WebSocket. No method is called after :meth:`websocket_closed`."""

    def message_received(self, message: bytes | str) -> None: ...

    def pause_sending(self) -> None: ...

    def resume_sending(self) -> None: ...

    def websocket_closed(self) -> None: ...


class ServerWebSocket(asyncio.Protocol):
    """An open WebSocket connection.

    Args:
        connection: The aiohttp protocol that performed the handshake, if there was one.

    Attributes:
        client_ip: The client's IP address, or an empty string if it is unknown.
        blocked: Whether the write buffer is full because the client is not reading. Avoid sending while it is
            set.
        discards_messages: Set by the listener to drop incoming messages when it is about to close the
            connection.
        last_message_at: The monotonic time when data was last received.
    """

    __slots__ = (
        "_closed_future",
        "_connection",
        "_listener",
        "_loop",
        "_max_message",
        "_pending_pong",
        "_previous_protocol",
        "_reader",
        "_reading",
        "_reading_held",
        "_transport",
        "_unparsed",
        "blocked",
        "client_ip",
        "discards_messages",
        "last_message_at",
        "open",
        "subprotocol",
    )

    def __init__(
        self,
        connection: ServerProtocol | None,
        transport: asyncio.Transport,
        subprotocol: str,
        client_ip: str = "",
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._transport = transport
        self._previous_protocol: asyncio.Protocol | None = None
        self._listener: WebSocketListener | None = None
        self._reader: FrameReader | None = None
        self._max_message = 0
        self._unparsed = b""
        self._reading = True
        self._reading_held = False
        self._pending_pong: bytes | None = None
        self.subprotocol = subprotocol
        self.client_ip = unmap_ipv4(client_ip)
        self.open = True
        self.discards_messages = False
        self.blocked = connection is not None and is_writing_paused(connection)
        self.last_message_at = time.monotonic()
        self._closed_future: asyncio.Future[None] | None = None

    def start(self, listener: WebSocketListener, max_message: int) -> None:
        self._listener = listener
        self._max_message = max_message
        self._reader = make_frame_reader(self, listener.message_received, max_message)
        self._previous_protocol = cast("asyncio.Protocol", self._transport.get_protocol())
        self._transport.set_protocol(self)
        connection, self._connection = self._connection, None
        if connection is not None:
            detach_connection(connection, self)
        if not self._reading and not self._transport.is_closing():
            self._transport.pause_reading()

    # --- sending -----------------------------------------------------------------------------------------

    def write_frame(self, data: bytes) -> None:
        if self.open and not self._transport.is_closing():
            self._transport.write(data)

    def write_messages(self, messages: Iterable[bytes | memoryview]) -> None:
        """Send binary messages without copying them."""
        if self.open and not self._transport.is_closing():
            frames = ((_encode_head(BINARY_OPCODE, len(message)), message) for message in messages)
            self._transport.writelines([part for frame in frames for part in frame])

    def set_write_buffer_limits(self, high: int | None, low: int | None) -> None:
        if not self._transport.is_closing():
            self._transport.set_write_buffer_limits(high, low)

    def close(self, code: int, reason: str = "") -> None:
        """Send a close frame, and close the connection once the client responds.

        Until then, incoming data is read and discarded. Unread data would cause a TCP reset, which could make
        the client lose the close frame.
        """
        if not self.open:
            return
        self._send_close_frame(code, reason)
        self._loop.call_later(CLOSE_HANDSHAKE_TIMEOUT, self._transport.close)
        self._detach_listener()
        self.resume_messages()

    def wait_until_closed(self) -> asyncio.Future[None]:
        if self._closed_future is None:
            self._closed_future = self._loop.create_future()
        return self._closed_future

    def abort(self) -> None:
        self._transport.abort()

    def _send_close_frame(self, code: int, reason: str = "") -> None:
        # Truncate at a character boundary.
        fits = reason.encode()[:MAX_REASON_BYTES].decode(errors="ignore")
        self._transport.write(encode_websocket_frame(_CLOSE_OPCODE, code.to_bytes(2) + fits.encode()))

    def _detach_listener(self) -> None:
        self.open = False
        listener, self._listener = self._listener, None
        if listener is not None:
            listener.websocket_closed()

    # --- receiving ---------------------------------------------------------------------------------------

    def pause_messages(self) -> None:
        self._reading_held = True
        if self._reading and not self._transport.is_closing():
            self._reading = False
            self._transport.pause_reading()

    def resume_messages(self) -> None:
        self._reading_held = False
        self._parse_buffered_data()
        if not self._reading_held and not self._reading and not self._transport.is_closing():
            self._reading = True
            self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        self.last_message_at = time.monotonic()
        if self._reader is None:
            return
        if not self._unparsed and not self._reading_held and len(data) <= PARSE_SLICE_BYTES:
            self._reader.feed_data(data)
        else:
            self._unparsed += data
            self._parse_buffered_data()

    def _parse_buffered_data(self) -> None:
        if not self._unparsed or self._reading_held or self._reader is None:
            return
        part, self._unparsed = self._unparsed[:PARSE_SLICE_BYTES], self._unparsed[PARSE_SLICE_BYTES:]
        self._reader.feed_data(part)
        if self._unparsed and not self._reading_held:
            self.pause_messages()
            self._loop.call_soon(self.resume_messages)

    def handle_control_frame(self, kind: WSMsgType, data: Any) -> None:
        if kind is WSMsgType.PING and self.open:
            # Only the most recent ping needs a pong (RFC 6455, section 5.5.3).
            if self.blocked:
                self._pending_pong = data
            else:
                self._transport.write(encode_websocket_frame(_PONG_OPCODE, data))
        elif kind is WSMsgType.CLOSE:
            if self.open:
                self._send_close_frame(WSCloseCode.OK)
                self._detach_listener()
            self._transport.close()

    def handle_failure(self, error: BaseException) -> None:
        # After a framing error, the remaining input cannot be parsed.
        self._reader, self._unparsed = None, b""
        if isinstance(error, WebSocketError):
            is_too_big = error.code == WSCloseCode.MESSAGE_TOO_BIG
            reason = f"a message must be smaller than {self._max_message} bytes" if is_too_big else ""
            self.close(int(error.code), reason)
        else:
            log.error("session_failed", exc_info=error)
            self.close(WSCloseCode.INTERNAL_ERROR)

    # --- other asyncio callbacks -----------------------------------------------------------------------

    def pause_writing(self) -> None:
        self.blocked = True
        if self._previous_protocol is not None:
            self._previous_protocol.pause_writing()
        if self._listener is not None:
            self._listener.pause_sending()

    def resume_writing(self) -> None:
        self.blocked = False
        if self._previous_protocol is not None:
            self._previous_protocol.resume_writing()
        if self._pending_pong is not None:
            pong, self._pending_pong = self._pending_pong, None
            self.write_frame(encode_websocket_frame(_PONG_OPCODE, pong))
        if self._listener is not None and not self.blocked:
            self._listener.resume_sending()

    def connection_lost(self, exc: Exception | None) -> None:
        try:
            self._detach_listener()
        finally:
            # Break the reference cycle between the reader and this object.
            self._reader, self._unparsed = None, b""
            previous, self._previous_protocol = self._previous_protocol, None
            if previous is not None:
                previous.connection_lost(exc)
            if self._closed_future is not None and not self._closed_future.done():
                self._closed_future.set_result(None)


def upgrade_to_websocket(
    make_listener: Callable[[ServerWebSocket], WebSocketListener],
    *,
    client_ip: str,
    subprotocols: Iterable[str],
    max_message: int,
) -> web.WebSocketResponse:
    """Return an HTTP response that upgrades the connection to a :class:`ServerWebSocket`."""

    def start(connection: ServerProtocol, transport: asyncio.Transport, subprotocol: str) -> None:
        socket = ServerWebSocket(connection, transport, subprotocol, client_ip)
        socket.start(make_listener(socket), max_message)

    return WebSocketHandshake(subprotocols, start)

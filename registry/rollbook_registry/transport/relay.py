"""Presents the bytes that a sidecar relays over a WebSocket as an ordinary connection."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from aiohttp import WSCloseCode

from rollbook_common.net.nacos_relay import APPLICATION_CLOSED, MAX_CHUNK_BYTES
from rollbook_registry.transport.websocket import BINARY_OPCODE, ServerWebSocket, encode_websocket_frame


class RelayLostError(ConnectionError):
    """The connection to the sidecar was lost before the application closed its connection."""


class RelayTransport(asyncio.Transport):
    """An asyncio transport that carries an HTTP or gRPC connection over a WebSocket.

    Flow control passes through in both directions, so the protocol's limits and timeouts apply as they do on
    a direct connection.

    Args:
        peer: The application's address and a port that distinguishes this connection.
        on_credentials: Receives the sidecar's renewed credentials.
    """

    def __init__(
        self,
        socket: ServerWebSocket,
        protocol: asyncio.Protocol,
        peer: tuple[str, int],
        *,
        on_credentials: Callable[[str], None],
        on_closed: Callable[[], None],
    ) -> None:
        super().__init__({"peername": peer})
        self._socket = socket
        self._protocol = protocol
        self._on_credentials = on_credentials
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()
        self._is_closing = False
        self._is_paused = False

    # --- the transport -----------------------------------------------------------------------------------

    def write(self, data: Any) -> None:
        if len(data) > MAX_CHUNK_BYTES:
            self.writelines([memoryview(data)])
        elif data:
            self._socket.write_frame(encode_websocket_frame(BINARY_OPCODE, data))

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        self._socket.write_messages(
            data[start : start + MAX_CHUNK_BYTES]
            for data in list_of_data
            for start in range(0, len(data), MAX_CHUNK_BYTES)
        )

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._is_closing = True
        self._socket.close(WSCloseCode.OK)

    def abort(self) -> None:
        self._is_closing = True
        self._socket.abort()

    def pause_reading(self) -> None:
        self._is_paused = True
        self._socket.pause_messages()

    def resume_reading(self) -> None:
        if self._is_paused:
            self._is_paused = False
            # Defer this call, because it delivers buffered messages, and the protocol may still be in the
            # middle of handling a message.
            self._loop.call_soon(self._resume_messages)

    def _resume_messages(self) -> None:
        if not self._is_paused:
            self._socket.resume_messages()

    # --- the WebSocket's listener ------------------------------------------------------------------------

    def message_received(self, message: bytes | str) -> None:
        if self._is_closing:
            return
        if isinstance(message, str):
            self._on_credentials(message)
        elif message == APPLICATION_CLOSED:
            self.close()
        else:
            self._protocol.data_received(message)
        if self._is_paused and not self._is_closing:
            # Pause again, because the socket resumes automatically after each slice of a large input.
            self._socket.pause_messages()

    def pause_sending(self) -> None:
        self._protocol.pause_writing()

    def resume_sending(self) -> None:
        self._protocol.resume_writing()

    def websocket_closed(self) -> None:
        error = None if self._is_closing else RelayLostError("the connection to the pod's sidecar was lost")
        self._is_closing = True
        self._on_closed()
        # The callbacks belong to the owner of this transport, so keeping them would form a reference cycle.
        del self._on_closed, self._on_credentials
        # Defer the callback, as asyncio transports do, because the protocol may be in a call to `close`.
        self._loop.call_soon(self._protocol.connection_lost, error)

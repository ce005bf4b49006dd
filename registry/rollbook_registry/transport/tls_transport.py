"""A TLS layer that needs little memory, between a TCP transport and a protocol.

The TLS transports of asyncio and uvloop reserve 256 KiB per connection, allocate as much again for every
read, and let OpenSSL's buffers keep the size of the largest message. Most of a registry's connections are
long-lived and nearly idle, so this would dominate its memory and the CPU time of a heartbeat.

Buffering and flow control are left to the TCP transport, except that large data is encrypted only as fast as
the client reads it. Many connections can share the plaintext, but each would need its own encrypted copy.
"""

import asyncio
import contextlib
import socket
import ssl
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, cast

from rollbook_registry.transport.sockets import attach_protocol

_SLICE_BYTES: Final = 4096
"""Data passes through OpenSSL's memory buffers in slices of this size, because those buffers never shrink."""

_MAX_RECORD_BYTES: Final = 16 * 1024


async def start_tls(
    accepted: socket.socket, context: ssl.SSLContext, protocol: asyncio.Protocol, *, shutdown_timeout: float
) -> OSError | None:
    """Perform the server's handshake and connect the protocol, or close the socket and return the error."""
    handshake: asyncio.Future[OSError | None] = asyncio.get_running_loop().create_future()
    tcp = await attach_protocol(accepted, TlsTransport(context, protocol, handshake, shutdown_timeout))
    try:
        return await handshake
    except asyncio.CancelledError:
        tcp.abort()
        raise


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """Acts as a protocol for the TCP transport below it, and as a transport for the protocol above it.

    After `close`, it discards input until the client closes too, or until ``shutdown_timeout`` has passed.
    Closing a socket with unread data could make the client lose the last response.

    Args:
        handshake: Receives the handshake's error, or ``None`` if it succeeds. The protocol receives no
            callbacks until the handshake has succeeded.
    """

    __slots__ = (
        "_backlog",
        "_handshake",
        "_incoming",
        "_is_closing",
        "_is_full",
        "_is_paused",
        "_outgoing",
        "_protocol",
        "_session",
        "_shutdown_timeout",
        "_shutdown_timer",
        "_tcp",
    )

    def __init__(
        self,
        context: ssl.SSLContext,
        protocol: asyncio.Protocol,
        handshake: asyncio.Future[OSError | None],
        shutdown_timeout: float,
    ) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._protocol = protocol
        self._handshake: asyncio.Future[OSError | None] | None = handshake
        self._shutdown_timeout = shutdown_timeout
        self._shutdown_timer: asyncio.TimerHandle | None = None
        self._is_closing = self._is_full = self._is_paused = False
        self._backlog: deque[bytes | memoryview] | None = None

    # --- the protocol of the TCP transport ---------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports implement the asyncio.Transport interface but do not inherit from it.
        self._tcp = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        parts: list[bytes] = []
        has_ended = False
        try:
            for start in range(0, len(data), _SLICE_BYTES):
                self._incoming.write(data[start : start + _SLICE_BYTES])
                if has_ended := self._decrypt_into(parts):
                    break
        except ssl.SSLError as error:
            self._fail_handshake(error)
            self._send_pending()  # OpenSSL has prepared an alert that explains the error.
            self._is_closing = True
            self._tcp.close()
            return
        self._send_pending()
        if parts and not self._is_closing:
            self._protocol.data_received(b"".join(parts))
        if has_ended:
            self.eof_received()
            self.close()
            self._tcp.close()

    def _decrypt_into(self, parts: list[bytes]) -> bool:
        """Decrypt the buffered input, and return whether the session has ended."""
        try:
            if self._handshake is not None:
                self._session.do_handshake()
                self._connect_protocol(self._handshake)
            # Each read returns a whole record. Checking first avoids an exception, which is expensive.
            while self._incoming.pending and not self._tcp.is_closing():
                parts.append(self._session.read(_MAX_RECORD_BYTES))
                if not parts[-1]:
                    parts.pop()
                    return True
        except ssl.SSLWantReadError:
            pass
        return self._tcp.is_closing()

    def _connect_protocol(self, handshake: asyncio.Future[OSError | None]) -> None:
        if handshake.cancelled():
            self.abort()
            return
        self._handshake = None
        handshake.set_result(None)
        self._protocol.connection_made(self)

    def _fail_handshake(self, error: OSError) -> None:
        if self._handshake is not None and not self._handshake.done():
            # The traceback would refer back to this object, and so form a reference cycle.
            self._handshake.set_result(error.with_traceback(None))

    def _send_pending(self) -> None:
        if self._outgoing.pending and not self._tcp.is_closing():
            self._tcp.write(self._outgoing.read())

    def eof_received(self) -> None:
        if self._handshake is None and not self._is_closing:
            self._protocol.eof_received()

    def pause_writing(self) -> None:
        was_paused, self._is_paused = self._is_paused, True
        self._is_full = True
        if self._handshake is None and not was_paused:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._is_full = False
        self._send_backlog()
        self._is_paused = self._is_full  # The protocol stays paused until the backlog has been sent.
        if self._handshake is None and not self._is_paused:
            self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closing = True
        if self._shutdown_timer is not None:
            self._shutdown_timer.cancel()
        # Break the reference cycle with the protocol.
        protocol, self._protocol = self._protocol, asyncio.Protocol()
        if self._handshake is None:
            protocol.connection_lost(exc)
        else:
            self._fail_handshake(ConnectionResetError("the client disconnected during the TLS handshake"))

    # --- the transport of the protocol -------------------------------------------------------------------

    def write(self, data: Any) -> None:
        if self._backlog or len(data) > _MAX_RECORD_BYTES:
            self.writelines([data])
        elif not self.is_closing():
            self._tcp.write(self._encrypt(data))

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        if self.is_closing():
            return
        if self._backlog is None:
            self._backlog = deque()
            self._tcp.set_write_buffer_limits(0)  # Pause as soon as the socket is full.
        # The caller can modify a bytearray after this call, so it must be copied.
        self._backlog.extend(bytes(data) if isinstance(data, bytearray) else data for data in list_of_data)
        self._send_backlog()

    def _send_backlog(self) -> None:
        while self._backlog and not self._is_full and not self.is_closing():
            piece = bytearray()
            while self._backlog and len(piece) < _MAX_RECORD_BYTES:
                data = memoryview(self._backlog.popleft())
                piece += data[:_MAX_RECORD_BYTES]
                if len(data) > _MAX_RECORD_BYTES:
                    self._backlog.appendleft(data[_MAX_RECORD_BYTES:])
            self._tcp.write(self._encrypt(piece))
        if self._backlog is not None and not self._backlog and not self.is_closing():
            self._backlog = None
            self._tcp.set_write_buffer_limits()

    def _encrypt(self, data: bytes | bytearray) -> bytes:
        records = []
        for start in range(0, len(data), _SLICE_BYTES):
            self._session.write(data[start : start + _SLICE_BYTES])
            records.append(self._outgoing.read())
        return b"".join(records)

    def close(self) -> None:
        if self.is_closing():
            return
        if self._backlog:
            self._tcp.write(self._encrypt(b"".join(self._backlog)))
            self._backlog = None
        self._is_closing = True
        # This prepares a close_notify alert, and then fails unless the client's own alert has arrived.
        with contextlib.suppress(ssl.SSLError):
            self._session.unwrap()
        self._send_pending()
        if not self._tcp.is_closing():
            self._shutdown_timer = asyncio.get_running_loop().call_later(self._shutdown_timeout, self.abort)
            self._tcp.resume_reading()

    def abort(self) -> None:
        self._is_closing = True
        self._tcp.abort()

    def is_closing(self) -> bool:
        return self._is_closing or self._tcp.is_closing()

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        if not self.is_closing():
            self._tcp.pause_reading()

    def resume_reading(self) -> None:
        if not self.is_closing():
            self._tcp.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because the protocol already stays paused while its data is still in memory."""

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size() + sum(map(len, self._backlog or ()))

    def get_protocol(self) -> asyncio.Protocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._session
        if name == "sslcontext":
            return self._session.context
        return self._tcp.get_extra_info(name, default)

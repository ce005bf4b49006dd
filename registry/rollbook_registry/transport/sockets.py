"""Low-level socket handling: listening, accepting, TLS detection, and TCP keepalive.

asyncio must be told whether a server uses TLS before it accepts a connection, and it starts every connection
immediately. This module accepts connections itself, so that they can wait for admission, and so that their
first byte can decide between TLS and plaintext.
"""

import asyncio
import contextlib
import functools
import socket
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

import structlog

log = structlog.get_logger("rollbook.connections")

TLS_HANDSHAKE_BYTE: Final = b"\x16"
"""The first byte of a TLS connection (RFC 8446, section 5.1). No HTTP/1 or HTTP/2 request starts with it."""

MAX_ACCEPTS_PER_EVENT: Final = 512
"""Accept in large batches, because the admission queue cannot measure time spent in the listen backlog."""

ACCEPT_RETRY_DELAY: Final = 1.0
"""Seconds to wait before accepting again after an error, such as running out of file descriptors."""


async def open_listeners(host: str, port: int, backlog: int, *, keepalive: float) -> list[socket.socket]:
    """Listen on every address that ``host`` resolves to. ``::`` also includes all IPv4 addresses."""
    dual = host == "::" and socket.has_dualstack_ipv6()
    found = await asyncio.get_running_loop().getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    listeners: list[socket.socket] = []
    try:
        for family, _, _, _, address in dict.fromkeys(found):
            listeners.append(
                socket.create_server(address, family=family, backlog=backlog, dualstack_ipv6=dual)
            )
            _enable_tcp_keepalive(listeners[-1], keepalive)
    except BaseException:
        for listener in listeners:
            listener.close()
        raise
    for listener in listeners:
        listener.setblocking(False)  # noqa: FBT003  # the argument is positional-only
    return listeners


async def wait_until_readable(sockets: Sequence[socket.socket]) -> None:
    """Wait until any of the sockets has data or a pending connection, without reading or accepting it."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    for one in sockets:
        loop.add_reader(one, readable.set)
    try:
        await readable.wait()
    finally:
        for one in sockets:
            loop.remove_reader(one)


async def detect_tls(accepted: socket.socket) -> bool:
    """Return whether the client is starting a TLS handshake, without consuming any data."""
    while True:
        try:
            first = accepted.recv(1, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            await wait_until_readable((accepted,))
        else:
            if not first:
                raise ConnectionResetError("the client disconnected before sending any data")
            return first == TLS_HANDSHAKE_BYTE


async def attach_protocol(accepted: socket.socket, protocol: asyncio.Protocol) -> asyncio.Transport:
    """Connect a protocol to an accepted socket. If this is canceled, the connection is aborted.

    ``connect_accepted_socket`` is shielded from cancellation. Otherwise, uvloop would close the socket
    without notifying the protocol, and the protocol's next write would raise an error.
    """
    loop = asyncio.get_running_loop()
    connecting = loop.create_task(loop.connect_accepted_socket(lambda: protocol, accepted))
    try:
        transport, _ = await asyncio.shield(connecting)
    except asyncio.CancelledError:
        transport, _ = await connecting
        transport.abort()
        raise
    return transport


class SocketAcceptor:
    """Accepts connections and passes each admitted one to a coroutine, which takes ownership of the socket.

    Args:
        admit: Receives a socket, its peer's address, and a function to call if the connection is admitted.
        has_handshake: Whether ``handle_client`` waits for the client, so that `close` must cancel it.
    """

    def __init__(
        self,
        listeners: Sequence[socket.socket],
        handle_client: Callable[[socket.socket, tuple[Any, ...]], Coroutine[Any, Any, None]],
        admit: Callable[[socket.socket, str, Callable[[], None]], None],
        *,
        has_handshake: bool,
    ) -> None:
        self._has_handshake = has_handshake
        self._admit = admit
        self._listeners = listeners
        self._handle_client = handle_client
        self._loop = asyncio.get_running_loop()
        self._handshakes: set[asyncio.Task[None]] = set()
        self._closed = False
        for listener in listeners:
            self._resume_accepting(listener)

    async def close(self) -> None:
        self._closed = True
        for listener in self._listeners:
            self._loop.remove_reader(listener)
            listener.close()
        if self._has_handshake:
            for task in self._handshakes:
                task.cancel()
        await asyncio.gather(*self._handshakes, return_exceptions=True)

    def _resume_accepting(self, listener: socket.socket) -> None:
        if not self._closed:
            self._loop.add_reader(listener, self._accept_clients, listener)

    def _accept_clients(self, listener: socket.socket) -> None:
        for _ in range(MAX_ACCEPTS_PER_EVENT):
            try:
                accepted, address = listener.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                # Stop accepting for a moment. The listener stays readable, so the event loop would spin.
                log.warning("cannot_accept", reason=error.strerror, again_in=ACCEPT_RETRY_DELAY)
                self._loop.remove_reader(listener)
                self._loop.call_later(ACCEPT_RETRY_DELAY, self._resume_accepting, listener)
                return
            self._admit(accepted, str(address[0]), functools.partial(self._start_client, accepted, address))

    def _start_client(self, accepted: socket.socket, address: tuple[Any, ...]) -> None:
        if self._closed:
            accepted.close()
            return
        accepted.setblocking(False)  # noqa: FBT003  # the argument is positional-only
        task = self._loop.create_task(self._run_client_handler(accepted, address))
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

    async def _run_client_handler(self, accepted: socket.socket, address: tuple[Any, ...]) -> None:
        try:
            await self._handle_client(accepted, address)
        except OSError as error:
            log.debug("connection_rejected", peer=address[0], reason=str(error) or type(error).__name__)
        except Exception:
            log.exception("accept_failed", peer=address[0])


# --- socket options -------------------------------------------------------------------------------------

KEEPALIVE_PROBES: Final = 3
"""Number of unanswered keepalive probes after which the kernel closes the connection."""


def _enable_tcp_keepalive(listener: socket.socket, idle_seconds: float) -> None:
    """Make the kernel detect half-open connections by using keepalives and a user timeout (RFC 5482).

    Accepted sockets inherit these options from their listener.
    """
    options = {
        "TCP_KEEPIDLE": max(1, round(idle_seconds)),
        "TCP_KEEPINTVL": max(1, round(idle_seconds / KEEPALIVE_PROBES)),
        "TCP_KEEPCNT": KEEPALIVE_PROBES,
        "TCP_USER_TIMEOUT": round(2000 * idle_seconds),
    }
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in options.items():
        option = getattr(socket, name, None)
        if option is not None:
            with contextlib.suppress(OSError):  # The kernel may not support the option or its value.
                listener.setsockopt(socket.IPPROTO_TCP, option, value)

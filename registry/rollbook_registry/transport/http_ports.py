"""Opens the HTTP and session ports, optionally with TLS, and serves them with monitored connections."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final, cast

from aiohttp import web

from rollbook_registry.transport.sockets import SocketAcceptor, open_listeners
from rollbook_registry.transport.tls import HTTP_1, TlsAcceptor

if TYPE_CHECKING:
    import socket
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from rollbook_common.net.http_fast_path import FastPathRequest
    from rollbook_registry.app.settings import RegistrySettings
    from rollbook_registry.transport.connection_monitor import ConnectionMonitor
    from rollbook_registry.transport.core.connection_limits import HttpPortKind
    from rollbook_registry.transport.http_connection import RegistryHttpConnection
    from rollbook_registry.transport.monitored_connection import MonitoredConnection
    from rollbook_registry.transport.tls import ServerCertificateFiles

LISTEN_BACKLOG: Final = 4096
"""The backlog is large because all clients reconnect at the same time after a restart."""
SHUTDOWN_TIMEOUT: Final = 2.0
"""Seconds that in-flight requests are given to finish during shutdown."""


class HttpPorts:
    """Opens HTTP ports, which stay open until ``stack`` is closed."""

    def __init__(
        self,
        settings: RegistrySettings,
        monitor: ConnectionMonitor,
        certificates: ServerCertificateFiles | None,
        stack: contextlib.AsyncExitStack,
    ) -> None:
        self._settings = settings
        self._monitor = monitor
        self._certificates = certificates
        self._stack = stack
        self.connections: dict[HttpPortKind, Callable[[], RegistryHttpConnection]] = {}

    async def open_http_port(
        self,
        application: web.Application,
        port_kind: HttpPortKind,
        port: int,
        fast_path: Callable[[FastPathRequest], bytes | Awaitable[bytes] | None] | None = None,
    ) -> int:
        """Open a port and return its number. If ``port`` is 0, the operating system chooses one."""
        host = self._settings.host
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=SHUTDOWN_TIMEOUT)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        self._stack.push_async_callback(self._monitor.close_fast_connections)
        make_connection = self.connections[port_kind] = self._monitor.make_connection_factory(
            cast("web.Server", runner.server), port_kind, fast_path
        )
        with name_port_flag(host, port, f"--{port_kind.value}-port"):
            listeners = await open_listeners(host, port, LISTEN_BACKLOG)
        number = int(listeners[0].getsockname()[1])
        await serve_listeners(
            listeners, make_connection, HTTP_1, self._settings, self._certificates, self._stack
        )
        return number


async def serve_listeners(
    listeners: Sequence[socket.socket],
    make_connection: Callable[[], MonitoredConnection],
    protocols: tuple[str, ...],
    settings: RegistrySettings,
    certificates: ServerCertificateFiles | None,
    stack: contextlib.AsyncExitStack,
) -> None:
    """Accept connections until ``stack`` is closed.

    Args:
        protocols: The application protocols to offer to TLS clients through ALPN.
    """
    if certificates is None:
        for listener in listeners:
            server = await asyncio.get_running_loop().create_server(
                make_connection, sock=listener, backlog=LISTEN_BACKLOG
            )
            stack.callback(server.close)
        return
    tls = TlsAcceptor(
        make_connection,
        certificates=certificates,
        protocols=protocols,
        tls_required=settings.tls_required,
        handshake_timeout=2 * settings.request_timeout,
        shutdown_timeout=settings.write_timeout,
    )
    stack.push_async_callback(SocketAcceptor(listeners, tls.accept_client).close)


@contextlib.contextmanager
def name_port_flag(host: str, port: int, flag: str) -> Iterator[None]:
    """Reraise an ``OSError`` with a message that names the port and the flag that sets it."""
    try:
        yield
    except OSError as error:
        raise OSError(f"cannot listen on {host} port {port} ({flag}): {error.strerror or error}") from None

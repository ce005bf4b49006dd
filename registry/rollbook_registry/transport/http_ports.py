"""Opens the HTTP and session ports, optionally with TLS, and serves them with monitored connections."""

import asyncio
import contextlib
import functools
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final, cast

import msgspec
from aiohttp import web

from rollbook.model.limits import MAX_BODY_BYTES
from rollbook_common.net.aiohttp_internals import override_remote_address
from rollbook_common.net.browser_origin import is_allowed_host
from rollbook_common.net.http_fast_path import FastPathParser, FastPathRequest
from rollbook_registry.transport.admission_gate import AdmissionGate
from rollbook_registry.transport.connection_monitor import (
    LINGER_TIMEOUT,
    MAX_HEADERS,
    ConnectionMonitor,
    MonitoredConnection,
)
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.core.trusted_proxies import FORWARDED_FOR
from rollbook_registry.transport.http_connection import (
    RegistryAiohttpConnection,
    RegistryHttpConnection,
    UpgradeHandler,
)
from rollbook_registry.transport.long_urls import MAX_LINE_BYTES
from rollbook_registry.transport.relay_handshakes import is_relay_handshake
from rollbook_registry.transport.settings import TransportSettings
from rollbook_registry.transport.sockets import SocketAcceptor, open_listeners
from rollbook_registry.transport.tls import HTTP_1, HTTP_2, ServerCertificateFiles, TlsAcceptor

LISTEN_BACKLOG: Final = 4096
"""The backlog is large because all clients reconnect at the same time after a restart."""
SHUTDOWN_TIMEOUT: Final = 2.0
"""Seconds that in-flight requests are given to finish during shutdown."""


class HttpPorts:
    """Opens HTTP ports, which stay open until ``stack`` is closed."""

    def __init__(
        self,
        settings: TransportSettings,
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
        commit: Callable[[], None] = lambda: None,
        *,
        try_upgrade: UpgradeHandler | None = None,
    ) -> int:
        """Open a port and return its number. If ``port`` is 0, the operating system chooses one."""
        self.connections[port_kind] = await self.start_application(
            application, port_kind, fast_path, commit, try_upgrade
        )
        return await self.open_listener(port_kind, port, f"--{port_kind.value}-port")

    async def open_listener(self, port_kind: HttpPortKind, port: int, flag: str) -> int:
        """Open a port for the application that `open_http_port` has started, and return its number."""
        host = self._settings.host
        with name_port_flag(host, port, flag):
            listeners = await open_listeners(
                host, port, LISTEN_BACKLOG, keepalive=self._settings.tcp_keepalive
            )
        number = int(listeners[0].getsockname()[1])
        await serve_listeners(
            listeners,
            self.connections[port_kind],
            port_kind=port_kind,
            gate=self._monitor.gate,
            settings=self._settings,
            certificates=self._certificates,
            stack=self._stack,
        )
        return number

    async def start_application(
        self,
        application: web.Application,
        port_kind: HttpPortKind,
        fast_path: Callable[[FastPathRequest], bytes | Awaitable[bytes] | None] | None = None,
        commit: Callable[[], None] = lambda: None,
        try_upgrade: UpgradeHandler | None = None,
    ) -> Callable[[], RegistryHttpConnection]:
        """Return a factory for connections that an application serves, without opening a port."""
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=SHUTDOWN_TIMEOUT)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        self._stack.push_async_callback(self._close_connections)
        server = cast("web.Server", runner.server)
        settings, loop = self._settings, asyncio.get_running_loop()
        hosts, proxies = settings.known_host_names, self._monitor.proxies
        if proxies:
            override_remote_address(
                server,
                lambda request: proxies.resolve_client_address(
                    request.remote or "", request.headers.getall(FORWARDED_FOR, ())
                ),
            )
            if fast_path is not None:
                fast_path = functools.partial(_handle_forwarded_request, self._monitor, fast_path)

        def accepts_headers(headers: dict[bytes, bytes]) -> bool:
            return (
                fast_path is not None
                and b"origin" not in headers
                and (hosts is None or is_allowed_host(headers.get(b"host"), hosts))
            )

        def create_aiohttp_protocol(connection: RegistryHttpConnection) -> RegistryAiohttpConnection:
            return RegistryAiohttpConnection(
                server,
                connection,
                loop=loop,
                lingering_time=LINGER_TIMEOUT,
                access_log=None,
                max_line_size=MAX_LINE_BYTES,
                max_field_size=MAX_LINE_BYTES,
                max_headers=MAX_HEADERS,
                # Never decompress request bodies. A small body could expand enormously, and a malformed one
                # would be reported as an internal error.
                auto_decompress=False,
            )

        return functools.partial(
            RegistryHttpConnection,
            FastPathParser(
                max_body=MAX_BODY_BYTES,
                extra_header=FORWARDED_FOR.encode(),
                accepts_headers=accepts_headers,
                accepts_handshake=is_relay_handshake if try_upgrade else None,
            ),
            fast_path or (lambda _: None),
            create_aiohttp_protocol,
            batch=[],
            commit=commit,
            try_upgrade=try_upgrade,
            monitor=self._monitor,
            port_kind=port_kind,
            # On the session port, quickly close idle connections that have not become sessions.
            idle_timeout=(
                settings.keepalive_timeout if port_kind is HttpPortKind.HTTP else 2 * settings.request_timeout
            ),
        )

    async def _close_connections(self) -> None:
        for connection in self._monitor.limiter:
            if isinstance(connection, RegistryHttpConnection):
                await connection.finish_and_close()


def _handle_forwarded_request(
    monitor: ConnectionMonitor,
    handle: Callable[[FastPathRequest], bytes | Awaitable[bytes] | None],
    request: FastPathRequest,
) -> bytes | Awaitable[bytes] | None:
    # There is at most one header, because the fast path leaves requests with repeated headers to aiohttp.
    if forwarded_for := request.head.extra_header:
        address = monitor.proxies.resolve_client_address(request.peer, (forwarded_for,))
        if monitor.check_source(address):
            return None  # aiohttp sends the error
        request = msgspec.structs.replace(request, peer=address)
    return handle(request)


async def serve_listeners(
    listeners: Sequence[socket.socket],
    make_connection: Callable[[], MonitoredConnection],
    *,
    port_kind: HttpPortKind,
    gate: AdmissionGate,
    settings: TransportSettings,
    certificates: ServerCertificateFiles | None,
    stack: contextlib.AsyncExitStack,
) -> None:
    """Accept connections until ``stack`` is closed."""
    loop = asyncio.get_running_loop()
    if certificates is None and port_kind is HttpPortKind.HTTP:
        # Serving a plaintext HTTP request costs about as much as turning it away, so this port has no gate.
        for listener in listeners:
            server = await loop.create_server(make_connection, sock=listener, backlog=LISTEN_BACKLOG)
            stack.callback(server.close)
        return

    async def accept_plaintext(accepted: socket.socket, _: object) -> None:
        # This is never canceled, so it needs none of the precautions in `attach_protocol`.
        await loop.connect_accepted_socket(make_connection, accepted)

    tls = certificates and TlsAcceptor(
        make_connection,
        certificates=certificates,
        protocols=HTTP_2 if port_kind is HttpPortKind.GRPC else HTTP_1,
        tls_required=settings.tls_required,
        shutdown_timeout=settings.write_timeout,
    )
    admit = functools.partial(gate.admit_connection, port_kind)
    handle_client = tls.accept_client if tls else accept_plaintext
    acceptor = SocketAcceptor(listeners, handle_client, admit, has_handshake=tls is not None)
    stack.push_async_callback(acceptor.close)


@contextlib.contextmanager
def name_port_flag(host: str, port: int, flag: str) -> Iterator[None]:
    """Reraise an ``OSError`` with a message that names the port and the flag that sets it."""
    try:
        yield
    except OSError as error:
        raise OSError(f"cannot listen on {host} port {port} ({flag}): {error.strerror or error}") from None

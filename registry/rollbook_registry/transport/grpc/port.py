"""Listens for gRPC clients, and closes their connections at shutdown.

The protocol libraries use several MiB of memory, and many registries never see a gRPC client. They are
therefore imported only when the first client connects, which waits in the listen backlog in the meantime.
"""

import asyncio
import contextlib
import importlib
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import structlog

from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task
from rollbook_registry.transport.connection_monitor import ConnectionMonitor
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.core.incomplete_grpc_messages import IncompleteMessages
from rollbook_registry.transport.grpc.methods import GrpcMethods
from rollbook_registry.transport.http_ports import LISTEN_BACKLOG, serve_listeners
from rollbook_registry.transport.settings import TransportSettings
from rollbook_registry.transport.sockets import ACCEPT_RETRY_DELAY, open_listeners, wait_until_readable
from rollbook_registry.transport.tls import ServerCertificateFiles
lazy from rollbook_registry.transport.grpc.connection import GrpcServerConnection

log = structlog.get_logger("rollbook.connections")

CLOSE_GRACE: Final = 0.5
"""Seconds to wait at shutdown, first for in-flight calls to finish and then for clients to disconnect."""

LIVENESS_INTERVAL: Final = 5.0
"""Seconds between checks for idle or unresponsive connections."""


class GrpcPort:
    """A gRPC port and its connections.

    Args:
        modules: Additional modules that the methods need, which are imported before the first call.
        commit: Journals the changes that calls have made. It runs before a connection sends anything.
    """

    def __init__(
        self,
        methods: GrpcMethods[GrpcServerConnection],
        monitor: ConnectionMonitor,
        settings: TransportSettings,
        count_refusal: Callable[[str], object],
        *,
        modules: Sequence[str],
        commit: Callable[[], None],
    ) -> None:
        self._modules = ("rollbook_registry.transport.grpc.connection", *modules)
        self._starting: asyncio.Task[None] | None = None
        self._make_connection: Callable[[], GrpcServerConnection] | None = None
        self.methods = methods
        self.commit = commit
        self.connections: set[GrpcServerConnection] = set()
        self.incomplete_messages = IncompleteMessages(settings.request_timeout)
        self._monitor = monitor
        self._settings = settings
        self._count_refusal = count_refusal
        self._stack = contextlib.AsyncExitStack()
        self._all_closed = asyncio.Event()
        self._next_liveness_check = 0.0

    async def open_grpc_port(
        self, host: str, port: int, certificates: ServerCertificateFiles | None = None
    ) -> int:
        """Start listening, and return the port number.

        Raises:
            OSError: If the port is in use or the address is not available.
        """
        listeners = await open_listeners(host, port, LISTEN_BACKLOG, keepalive=self._settings.tcp_keepalive)
        for listener in listeners:
            self._stack.callback(listener.close)
        self._starting = start_essential_task(self._serve_on_demand(listeners, certificates), "gRPC port")
        self._monitor.checks.append(self.check_connections)
        return int(listeners[0].getsockname()[1])

    async def _serve_on_demand(
        self, listeners: list[socket.socket], certificates: ServerCertificateFiles | None
    ) -> None:
        await wait_until_readable(listeners)
        make_connection = await self.load_connection_factory()
        await serve_listeners(
            listeners,
            make_connection,
            port_kind=HttpPortKind.GRPC,
            gate=self._monitor.gate,
            settings=self._settings,
            certificates=certificates,
            stack=self._stack,
        )

    async def load_connection_factory(self) -> Callable[[], GrpcServerConnection]:
        if self._make_connection is None:
            for name in self._modules:
                await _load_module(name)
            self._make_connection = partial(GrpcServerConnection, self, self._monitor)
        return self._make_connection

    def remove_connection(self, connection: GrpcServerConnection) -> None:
        self.connections.discard(connection)
        if not self.connections:
            self._all_closed.set()

    def check_connections(self, now: float) -> None:
        for _ in range(self.incomplete_messages.refuse_slow_messages(now)):
            self._count_refusal("too_slow")
        if now >= self._next_liveness_check:
            self._next_liveness_check = now + LIVENESS_INTERVAL
            for connection in list(self.connections):
                connection.check_liveness(now)

    async def close(self) -> None:
        if self._starting is not None:
            await stop_task(self._starting)
        await self._stack.aclose()
        if self.check_connections in self._monitor.checks:
            self._monitor.checks.remove(self.check_connections)
        running = [task for connection in self.connections for task in connection.pending_responses()]
        if running:
            await asyncio.wait(running, timeout=CLOSE_GRACE)
        for connection in list(self.connections):
            connection.close_gracefully()
        if self.connections:
            self._all_closed.clear()
            await wait_for_event(self._all_closed, CLOSE_GRACE)
        for connection in list(self.connections):
            connection.abort_connection()


async def _load_module(name: str) -> None:
    """Import a module in a thread, so that the event loop keeps serving other clients.

    Failures are retried, because the process may only be out of file descriptors temporarily.
    """
    while True:
        try:
            await asyncio.to_thread(importlib.import_module, name)
        except Exception as error:  # noqa: BLE001  # a damaged installation may raise anything
            log.error("cannot_load_grpc", module=name, reason=repr(error), again_in=ACCEPT_RETRY_DELAY)  # noqa: TRY400
            await asyncio.sleep(ACCEPT_RETRY_DELAY)
        else:
            return

"""The gRPC server for Nacos clients, which expect to find it on the HTTP port plus 1000.

A client opens one HTTP/2 connection and one bidirectional stream. The stream starts with a
``ConnectionSetupRequest``, carries pushes, and stays open for the lifetime of the client. Requests are unary
calls, which the server associates with the stream on the same connection.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Final

import structlog

from rollbook_common.nacos.payload import PROTO_MODULE
from rollbook_common.program.pacing import paced
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.api.nacos.context import ConnectedClient, NacosContext, NacosSubscription
from rollbook_registry.api.nacos.grpc.client_state import NacosConnection
from rollbook_registry.api.nacos.grpc.rejections import Rejections
from rollbook_registry.api.nacos.grpc.request_dispatch import RequestDispatcher
from rollbook_registry.api.nacos.grpc.stream import NacosStream
from rollbook_registry.api.nacos.grpc.stream_table import StreamTable
from rollbook_registry.api.nacos.grpc.unary_calls import UnaryCalls
from rollbook_registry.auth.audit import note_effect
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.revocation import Revocations
from rollbook_registry.transport.connection_monitor import ConnectionMonitor
from rollbook_registry.transport.grpc.methods import GrpcMethods
from rollbook_registry.transport.grpc.port import GrpcPort
from rollbook_registry.transport.tls import ServerCertificateFiles
lazy from rollbook_registry.transport.grpc.connection import GrpcServerConnection

log = structlog.get_logger("rollbook.nacos")

DRAIN_TIMEOUT: Final = 8.0
"""Seconds that a stopping replica waits for Java clients to move. A connection attempt can take 6 seconds."""

RECONNECT_TIME: Final = 2.0
"""Seconds that barriers wait for a client to reconnect after `NacosGrpcServer.shed_connections`."""

SILENCE_CHECK_INTERVAL: Final = 1.0


class NacosGrpcServer:
    """Assembles the gRPC API, lists its clients, and sends them elsewhere when the replica stops.

    Args:
        identify: Authenticates a request from its headers and the client's address.
    """

    def __init__(
        self,
        context: NacosContext,
        monitor: ConnectionMonitor,
        count_refusal: Callable[[str], object],
        *,
        identify: Callable[[Mapping[str, str], str], ClientIdentity | Awaitable[ClientIdentity]],
        revocations: Revocations,
    ) -> None:
        self._context = context
        rejections = Rejections(context, count_refusal)
        self._streams = StreamTable(context, rejections, revocations)
        self._dispatcher = RequestDispatcher(context, rejections, identify=identify, revocations=revocations)
        self._port = GrpcPort(
            GrpcMethods(
                unary={"/Request/request": UnaryCalls(context, self._streams, self._dispatcher, rejections)},
                streaming={"/BiRequestStream/requestBiStream": self._streams.start_stream},
            ),
            monitor,
            context.settings,
            count_refusal,
            modules=(PROTO_MODULE,),
            commit=context.registry.commit,
        )
        context.subscription_sources.append(self.iter_subscriptions)
        context.client_sources.append(self.iter_connected_clients)
        context.shed_connections = self.shed_connections

    @property
    def arrivals(self) -> int:
        return self._streams.arrivals

    def __iter__(self) -> Iterator[NacosConnection]:
        for stream in self._streams.primary.values():
            if stream.connection is not None:
                yield stream.connection

    def __len__(self) -> int:
        return len(self._streams.primary)

    def list_streams(self) -> list[NacosStream]:
        return list(self._streams.primary.values())

    def iter_subscriptions(self) -> Iterator[NacosSubscription]:
        for connection in self:
            yield from connection.iter_subscriptions()

    def iter_connected_clients(self) -> Iterator[ConnectedClient]:
        now, wall = time.monotonic(), time.time()
        for connection in self:
            peer = connection.peer
            yield ConnectedClient(
                id=connection.id,
                lease_id=connection.lease_id,
                ip=peer.ip,
                port=peer.port,
                app=peer.app,
                version=peer.user_agent,
                last_active_at=wall - (now - connection.last_active_at),
                iter_subscriptions=connection.iter_subscriptions,
            )

    # --- starting and stopping -------------------------------------------------------------------------

    async def open_grpc_port(
        self, host: str, port: int, certificates: ServerCertificateFiles | None = None
    ) -> int:
        """Start listening, and return the bound port.

        Raises:
            OSError: If the port is in use or the address is not available.
        """
        return await self._port.open_grpc_port(host, port, certificates)

    async def load_connection_factory(self) -> Callable[[], GrpcServerConnection]:
        return await self._port.load_connection_factory()

    async def drain_connections(self, *, has_other_replicas: bool = False) -> None:
        """Send all clients elsewhere, and accept no new ones. Their instances are kept.

        If there is another replica to move to, Java clients are asked to reconnect before their streams are
        terminated, because their calls would fail while they have no connection.
        """
        self._streams.is_stopping = True
        if has_other_replicas and self._streams.primary:
            self._streams.all_disconnected.clear()
            self.reset_connections()
            await wait_for_event(self._streams.all_disconnected, DRAIN_TIMEOUT)
        self.turn_clients_away("the registry is stopping")

    def turn_clients_away(self, reason: str) -> None:
        """Terminate every stream without asking first (see `NacosStream`), and keep the instances."""
        for stream in self.list_streams():
            stream.force_to_move(reason)
            stream.handle_end(reason)  # A stopping replica must detach the leases before it leaves.

    def reset_connections(self) -> None:
        """Ask all clients to reconnect, which may move them to another replica."""
        for stream in self._streams.primary.values():
            stream.ask_to_move()

    async def shed_connections(self, keep: int) -> None:
        """Ask all but ``keep`` clients to reconnect, and hold up drains while they do."""
        staying = [stream for stream in self._streams.primary.values() if not stream.reset_requested]
        stack = contextlib.ExitStack()
        hold = stack.enter_context(self._context.registry.subscriptions.hold_barriers())
        try:
            async for stream in paced(staying[keep:]):
                hold.add_subscribers(stream.list_subscribers())
                stream.ask_to_move()
                note_effect()
        finally:
            asyncio.get_running_loop().call_later(RECONNECT_TIME + NacosStream.resubscribe_time, stack.close)

    async def close(self) -> None:
        await self.drain_connections()
        await self._port.close()

    # --- silent clients --------------------------------------------------------------------------------

    async def monitor_silent_clients(self) -> None:
        while True:
            await asyncio.sleep(SILENCE_CHECK_INTERVAL)
            try:
                self.check_silent_clients()
            except Exception:
                log.exception("silence_check_failed")

    def check_silent_clients(self) -> None:
        self._streams.silence.check_streams(self.list_streams())

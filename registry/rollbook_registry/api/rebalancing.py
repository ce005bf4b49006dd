"""Hands sessions and Nacos gRPC connections over to other replicas, as `ClientBalance` decides.

A moved client keeps its instances, because its lease outlives the connection, and it receives current lists
and configurations when it subscribes again. In between, no replica counts it as a subscriber, so this replica
holds up the drains of its services. Subscribers have no ID that survives a reconnection. The hold therefore
lasts until as many clients have arrived as were moved, and they have had time to subscribe.
"""

import asyncio
import random
from collections.abc import Callable, Hashable
from typing import Final, Protocol

import structlog

from rollbook.errors import Problem
from rollbook.model.configs import BETA
from rollbook_common.program.pacing import paced
from rollbook_registry.api.sessions.connections import SessionConnection, SessionServer
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.subscriptions.version_barriers import BarrierHold
from rollbook_registry.replication.core.client_balance import ClientBalance
from rollbook_registry.replication.core.messages import LoadReport
from rollbook_registry.runtime.availability import Availability
from rollbook_registry.storage.core.interface import RecordStore
lazy from rollbook_registry.api.nacos.grpc.server import NacosGrpcServer
lazy from rollbook_registry.api.nacos.grpc.stream import NacosStream
lazy from rollbook_registry.replication.replicator import Replication

log = structlog.get_logger("rollbook.cluster")

CHECK_INTERVAL: Final = 0.25

ARRIVAL_TIMEOUT: Final = 10.0
"""Seconds after which a client that has not arrived is treated like any other disconnected client."""

MAX_SUBSCRIPTIONS: Final = 1000
"""A client with more subscriptions would need too long to restore them."""


class ReplicaParts(Protocol):
    availability: Availability
    configs: ConfigCenter
    record_store: RecordStore
    registry: Registry
    sessions: SessionServer


class Rebalancer:
    def __init__(
        self,
        parts: ReplicaParts,
        replication: Replication,
        get_grpc_server: Callable[[], NacosGrpcServer | None],
    ) -> None:
        self._parts = parts
        self._replication = replication
        self._get_grpc_server = get_grpc_server
        self._balance = ClientBalance(replication.membership, random.Random())  # noqa: S311  # not a secret
        replication.report_load(self._describe_load)

    def _describe_load(self) -> LoadReport:
        parts, grpc = self._parts, self._get_grpc_server()
        servers = (parts.sessions,) if grpc is None else (parts.sessions, grpc)
        is_fit = parts.registry.subscriptions.initial_sync_complete and self._replication.readiness().ready
        is_fit = is_fit and not parts.registry.catalog.overloads.list_overloaded_ports(parts.registry.now())
        if parts.record_store.is_etcd:
            position = parts.record_store.read_position()
            is_fit = is_fit and position is not None and not position.failure
        return LoadReport(
            clients=sum(len(server) for server in servers),
            arrivals=sum(server.arrivals for server in servers),
            accepts_clients=parts.availability.reason is None,
            is_fit=is_fit,
            is_moving=self._balance.is_moving,
        )

    def _list_clients(self) -> list[SessionConnection | NacosStream]:
        grpc = self._get_grpc_server()
        return [*self._parts.sessions.list_connections(), *(grpc.list_streams() if grpc is not None else ())]

    async def keep_clients_balanced(self) -> None:
        registry = self._parts.registry
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            if count := self._balance.plan_round(self._describe_load(), registry.now()):
                with registry.subscriptions.hold_barriers() as hold:
                    moved = await self._move_clients(count, hold)
                names = [client.lasting_name for client in self._list_clients()]
                self._balance.finish_round(moved, names=names, now=registry.now())

    async def hand_over_clients(self) -> None:
        """Move the clients of a stopping replica gradually, and serve the remaining clients meanwhile.

        If all of them left at once, many would still be waiting for admission elsewhere when this replica
        terminates their streams, which can remove their instances (see `NacosStream`). The last few clients
        are disconnected by the later steps of the shutdown.
        """
        balance, now = self._balance, self._parts.registry.now
        balance.start_counting_arrivals(self._describe_load(), now())
        total = len(self._list_clients())
        asked: set[SessionConnection | NacosStream] = set()
        while balance.has_accepting_peer(now()):
            remaining = [client for client in self._list_clients() if client not in asked]
            count = balance.count_allowed_moves(self._describe_load(), clients=total, now=now()) - len(asked)
            if count >= len(remaining):
                return
            if balance.has_stalled(self._describe_load(), now()):
                log.warning(
                    "handover_stalled",
                    remaining=len(remaining),
                    effect="the remaining clients are disconnected, so that this replica can restart sooner",
                    remedy="check that the clients can reach the other replicas",
                )
                return
            if not asked:
                log.info("handing_over_clients", clients=total)
            for client in remaining[: max(0, count)]:
                client.ask_to_move()
                asked.add(client)
            await asyncio.sleep(CHECK_INTERVAL)

    async def _move_clients(self, count: int, hold: BarrierHold) -> list[Hashable]:
        """Move up to ``count`` clients, wait until they have settled, and return their names."""
        balance, now = self._balance, self._parts.registry.now
        clients = self._list_clients()
        names = [client.lasting_name for client in clients]
        moved: list[Hashable] = []
        settling_time = 0.0
        async for index in paced(balance.start_round(names, own=self._describe_load(), now=now())):
            client = clients[index]
            if not self._can_move(client):
                continue
            if len(moved) == count or not balance.list_loads(self._describe_load(), now()):
                break
            hold.add_subscribers(client.list_subscribers())
            client.ask_to_move()
            moved.append(names[index])
            settling_time = max(settling_time, client.resubscribe_time)
            self._replication.moved_clients.counts[client.transport_name,] += 1
            while len(moved) >= balance.count_allowed_moves(  # noqa: ASYNC110  # pings raise no event
                self._describe_load(), clients=len(clients), now=now()
            ):
                await asyncio.sleep(CHECK_INTERVAL)
        if moved:
            log.info("clients_rebalanced", moved=len(moved), connected=len(clients))
        deadline = now() + ARRIVAL_TIMEOUT
        while balance.count_arrivals(self._describe_load()) < len(moved) and now() < deadline:  # noqa: ASYNC110  # pings raise no event
            await asyncio.sleep(CHECK_INTERVAL)
        await asyncio.sleep(settling_time)
        return moved

    def _can_move(self, client: SessionConnection | NacosStream) -> bool:
        if not client.is_movable:
            return False
        subscribers = client.list_subscribers()
        if sum(len(subscriber.subscriptions) for subscriber in subscribers) > MAX_SUBSCRIPTIONS:
            return False
        if not all(map(self._parts.registry.subscriptions.is_up_to_date, subscribers)):
            return False
        return not any(map(self._is_in_rollout, client.list_config_listeners()))

    def _is_in_rollout(self, listener: ConfigListener) -> bool:
        """Return whether a gray release selects the client by address, so a rollout may be monitoring it."""
        try:
            found = [self._parts.configs.catalog.find_config(k, listener.client) for k in listener.configs]
        except Problem:
            return True
        return any(config is not None and config.key.gray == BETA for config in found)

"""Takes a replica out of service while it is cut off from etcd and its peers are not.

`replication.core.store_lag` decides when that is the case. Such a replica rejects all clients rather than
only their requests for durable records, because service settings, persistent instances, and permissions are
part of almost every response. It keeps replicating instances, so it can return as soon as it has caught up.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import structlog

from rollbook.errors import Problem
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.storage.unfinished_imports import REFILL_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook_registry.api.nacos.grpc.server import NacosGrpcServer
    from rollbook_registry.app.components import RegistryComponents
    from rollbook_registry.replication.core.store_lag import StoreLag
    from rollbook_registry.storage.core.interface import StorePosition

log = structlog.get_logger("rollbook.cluster")

CHECK_INTERVAL: Final = 0.25
UNAVAILABLE_REASON: Final = "cannot get the records of the other replicas from etcd"


def read_position(parts: RegistryComponents) -> StorePosition | None:
    """Return the store's position, treating the store as empty until a restore has finished."""
    position = parts.record_store.read_position()
    if position is not None and any(
        id_.startswith(REFILL_PREFIX) for id_ in parts.unfinished_imports.start_times
    ):
        return position._replace(has_records=False)
    return position


async def probe_store(parts: RegistryComponents, lag: StoreLag) -> None:
    """Confirm with etcd that this replica is current, whenever it or a peer needs to know."""
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        now = parts.registry.now()
        if not lag.needs_probe(now):
            continue
        requests = lag.list_requests(now)
        try:
            await parts.encrypted_store.confirm_current()
        except Problem:
            continue
        lag.record_success(requests)


async def turn_clients_away(
    parts: RegistryComponents, lag: StoreLag, get_grpc_server: Callable[[], NacosGrpcServer | None]
) -> None:
    """Reject and redirect clients for as long as the replica is outdated."""
    availability, changed = parts.availability, asyncio.Event()

    def update_availability() -> None:
        """Reject requests as soon as the readiness probe fails, except during startup and shutdown."""
        parts.record_service.is_outdated = lag.is_outdated
        if availability.unavailable_reason in {"", UNAVAILABLE_REASON}:
            availability.unavailable_reason = UNAVAILABLE_REASON if lag.is_outdated else ""
        changed.set()

    lag.listeners.append(update_availability)
    has_turned_away = False
    while True:
        # The timeout covers a replica that became outdated in the last moment of its startup.
        await wait_for_event(changed, CHECK_INTERVAL)
        update_availability()
        changed.clear()
        grpc = get_grpc_server()
        if availability.unavailable_reason == UNAVAILABLE_REASON and not has_turned_away:
            has_turned_away = True
            log.error(
                "replica_outdated",
                effect="this replica sends its clients to the others until it has caught up",
                remedy="check its connection to etcd, or restore etcd if it has lost its data",
            )
            parts.long_polls.end_all()
            parts.sessions.redirect_sessions(f"this replica {UNAVAILABLE_REASON}")
            if grpc is not None:
                await grpc.turn_clients_away(f"this registry {UNAVAILABLE_REASON}")
        elif not availability.unavailable_reason and has_turned_away:
            has_turned_away = False
            log.info("replica_caught_up")
            parts.long_polls.resume_waiting()
            if grpc is not None:
                grpc.accept_clients()

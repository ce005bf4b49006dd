"""Sends a registry's clients elsewhere while there is a problem with its store.

`Availability` lists these problems. A replica keeps replicating instances in the meantime, so it can return
to service as soon as the problem is solved.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from rollbook.errors import Problem
from rollbook_registry.app.components import RegistryComponents
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.storage.core.interface import StorePosition
lazy from rollbook_registry.api.nacos.grpc.server import NacosGrpcServer
lazy from rollbook_registry.replication.core.store_lag import StoreLag

log = structlog.get_logger("rollbook.cluster")

CHECK_INTERVAL: Final = 0.25


def read_position(parts: RegistryComponents) -> StorePosition | None:
    """Return the store's position, treating the store as empty until a restore has finished."""
    position = parts.record_store.read_position()
    if position is None:
        return None
    return position._replace(
        has_records=position.has_records and not parts.unfinished_imports.is_refilling,
        installations=parts.record_service.identity.current.installations,
    )


async def probe_store(parts: RegistryComponents, lag: StoreLag) -> None:
    """Query etcd to confirm that this replica is current, whenever `StoreLag` requests a probe."""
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
    parts: RegistryComponents, get_grpc_server: Callable[[], NacosGrpcServer | None]
) -> None:
    """Disconnect clients whenever the store has a problem. Each API rejects new requests on its own."""
    availability, changed = parts.availability, asyncio.Event()
    availability.listeners.append(changed.set)
    handled: OutOfService | None = None
    while True:
        changed.clear()
        reason = availability.store_reason
        if reason is handled or availability.reason is OutOfService.STOPPING:
            await changed.wait()
            continue
        if reason is None:
            log.info("replica_caught_up" if handled is OutOfService.BEHIND_STORE else "store_accepted")
            parts.long_polls.resume_waiting()
        else:
            message = f"this registry {availability.description}"
            _log_reason(reason, message)
            parts.long_polls.end_all()
            parts.sessions.redirect_sessions(message)
            if (grpc := get_grpc_server()) is not None:
                grpc.turn_clients_away(message)
        handled = reason


def _log_reason(reason: OutOfService, message: str) -> None:
    if reason is OutOfService.BEHIND_STORE:
        log.error(
            "replica_outdated",
            effect="this replica sends its clients to the others until it has caught up",
            remedy="check its connection to etcd, or restore etcd if it has lost its data",
        )
    else:
        write = log.info if reason is OutOfService.AWAITING_BACKUPS else log.error
        write("out_of_service", why=reason.value, detail=message, effect="requests fail with status 503")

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

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook_registry.api.nacos.grpc.server import NacosGrpcServer
    from rollbook_registry.app.components import RegistryComponents
    from rollbook_registry.replication.core.store_lag import StoreLag

log = structlog.get_logger("rollbook.cluster")

CHECK_INTERVAL: Final = 0.25
UNAVAILABLE_REASON: Final = "has lost contact with etcd and is behind the other replicas"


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
    availability = parts.availability
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        # A replica that is starting or stopping already rejects its clients.
        if lag.is_outdated and not availability.unavailable_reason:
            log.error(
                "replica_outdated",
                effect="this replica sends its clients to the others until it has caught up",
                remedy="check its connection to etcd",
            )
            availability.unavailable_reason = UNAVAILABLE_REASON
            parts.long_polls.end_all()
            parts.sessions.redirect_sessions(f"this replica {UNAVAILABLE_REASON}")
            if (grpc := get_grpc_server()) is not None:
                await grpc.turn_clients_away(f"this registry {UNAVAILABLE_REASON}")
        elif not lag.is_outdated and availability.unavailable_reason == UNAVAILABLE_REASON:
            log.info("replica_caught_up")
            availability.unavailable_reason = ""
            parts.long_polls.ended = False
            if (grpc := get_grpc_server()) is not None:
                grpc.accept_clients()

"""Creates the replicator and its peer connections from the registry's settings."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from rollbook_registry.replication.core.bootstrap import SavedReplicaState
from rollbook_registry.replication.peer_connections import PeerConnections, PeerTlsConfig
from rollbook_registry.replication.replicator import Replication
from rollbook_registry.transport.http_connection import get_connection
from rollbook_registry.transport.tls import get_served_fingerprint

if TYPE_CHECKING:
    from aiohttp import web

    from rollbook_registry.app.settings import RegistrySettings
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.discovery.snapshots.save_and_load import LoadedState
    from rollbook_registry.replication.core.hybrid_clock import HybridClock
    from rollbook_registry.runtime.metrics import MetricsRegistry
    from rollbook_registry.transport.connection_monitor import ConnectionMonitor


def make_replication(
    settings: RegistrySettings,
    registry: Registry,
    metrics: MetricsRegistry,
    clock: HybridClock,
    saved: LoadedState,
) -> Replication:
    return Replication(
        registry,
        expected_replicas=frozenset(settings.peer_addresses),
        config=settings.distro_config,
        hide_share=settings.self_preservation_share,
        rng=random.Random(),  # noqa: S311  # not used for security
        clock=clock,
        metrics=metrics,
        saved=(
            SavedReplicaState(saved.writes, saved.pods, saved.header.streams, saved.removals.apply_removals)
            if saved.header is not None
            else None
        ),
    )


def connect_replicas(
    settings: RegistrySettings,
    registry: Registry,
    replication: Replication,
    monitor: ConnectionMonitor,
    *,
    uses_tls: bool,
) -> PeerConnections:
    """Set up the peer connection manager without opening any connections yet."""
    if settings.peer_secret_file is None:
        raise LookupError("--peer-secret-file is required for replication")

    def set_unlimited_addresses(addresses: frozenset[str]) -> None:
        monitor.limiter.unlimited_addresses = addresses

    peers = PeerConnections(
        ordinal=settings.replica_ordinal,
        boot=registry.boot,
        peer_addresses=settings.peer_addresses,
        secret_file=settings.peer_secret_file,
        peer_timeout=settings.peer_timeout,
        max_unsent_bytes=settings.max_peer_unsent,
        clock=registry.now,
        replication=replication,
        tls=PeerTlsConfig(settings.tls_required, get_served_fingerprint) if uses_tls else None,
        on_addresses_resolved=set_unlimited_addresses,
        limit_request_bytes=_limit_request_bytes,
    )
    replication.use_connections(peers)
    return peers


def _limit_request_bytes(request: web.Request, limit: int | None) -> None:
    connection = get_connection(request)
    if connection is not None:
        connection.remaining_allowance = limit

"""Creates the replicator and its peer connections from the registry's settings."""

import dataclasses
import random
from collections.abc import Callable

from aiohttp import web

from rollbook_registry.app.components import RegistryComponents
from rollbook_registry.app.out_of_service import read_position
from rollbook_registry.discovery.snapshots.save_and_load import LoadedState
from rollbook_registry.replication.core.bootstrap import SavedReplicaState
from rollbook_registry.replication.peer_connections import PeerConnections, PeerTlsConfig
from rollbook_registry.replication.replicator import Replication
from rollbook_registry.transport.http_connection import get_connection
from rollbook_registry.transport.tls import get_served_fingerprint


def make_replication(
    parts: RegistryComponents,
    saved: LoadedState,
    *,
    highest_time: Callable[[], int],
    on_isolated: Callable[[], None],
) -> Replication:
    settings, registry = parts.settings, parts.registry
    return Replication(
        registry,
        expected_replicas=frozenset(settings.peer_addresses),
        config=dataclasses.replace(
            settings.distro_config, encryption_key=parts.encrypted_store.keys.first_id
        ),
        hide_share=settings.self_preservation_share,
        rng=random.Random(),  # noqa: S311  # not used for security
        clock=parts.time,
        highest_time=highest_time,
        metrics=parts.metrics,
        saved=(
            SavedReplicaState(saved.writes, saved.pods, saved.header.streams, saved.removals.apply_removals)
            if saved.header is not None
            else None
        ),
        describe_listeners=parts.configs.describe_clients,
        describe_subscribers=registry.subscriptions.describe_subscribers,
        describe_client=parts.describe_client,
        describe_deliveries=parts.configs.describe_deliveries,
        describe_pod_health=parts.usage.pod_health.describe_pods,
        describe_nacos_clients=parts.describe_nacos_clients,
        describe_usage=parts.usage.answer_replica,
        get_notification_failure=parts.get_notification_failure,
        count_sidecars=parts.sessions.count_sidecars,
        list_rejections=parts.api.metrics.rejections.list_rejections,
        assign_health_checks=parts.instance_checks.assign_health_checks,
        read_store_position=lambda: read_position(parts),
        availability=parts.availability,
        is_store_moving=settings.store_moved,
        on_isolated=on_isolated,
    )


def connect_replicas(parts: RegistryComponents, replication: Replication) -> PeerConnections:
    """Set up the peer connection manager without opening any connections yet."""
    settings, registry = parts.settings, parts.registry
    if settings.peer_secret_file is None:
        raise LookupError("--peer-secret-file is required for replication")

    def set_unlimited_addresses(addresses: frozenset[str]) -> None:
        parts.connection_monitor.limiter.unlimited_addresses = addresses

    peers = PeerConnections(
        ordinal=settings.replica_ordinal,
        boot=registry.boot,
        peer_addresses=settings.peer_addresses,
        secret_file=settings.peer_secret_file,
        peer_timeout=settings.peer_timeout,
        max_unsent_bytes=settings.max_peer_unsent,
        clock=registry.now,
        replication=replication,
        tls=PeerTlsConfig(settings.tls_required, get_served_fingerprint)
        if parts.certificates is not None
        else None,
        on_addresses_resolved=set_unlimited_addresses,
        limit_request_bytes=_limit_request_bytes,
    )
    # This is a true cycle: the connections deliver messages to the replicator, which sends through them.
    replication.use_connections(peers)
    return peers


def _limit_request_bytes(request: web.Request, limit: int | None) -> None:
    connection = get_connection(request)
    if connection is not None:
        connection.remaining_allowance = limit

"""Creates the replicator and its peer connections from the registry's settings."""

import dataclasses
import random
from collections.abc import Callable

from aiohttp import web

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.rejections import RejectionReport
from rollbook_registry.app.components import RegistryComponents
from rollbook_registry.app.out_of_service import read_position
from rollbook_registry.discovery.snapshots.save_and_load import LoadedState
from rollbook_registry.replication.core import messages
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
        answer_question=lambda question: _answer_question(parts, question),
        assign_health_checks=parts.instance_checks.assign_health_checks,
        read_store_position=lambda: read_position(parts),
        availability=parts.availability,
        is_store_moving=settings.store_moved,
        on_isolated=on_isolated,
    )


def _answer_question(parts: RegistryComponents, question: messages.Question) -> messages.Answer:  # noqa: C901, PLR0911  # one case per question
    n = question.n
    match question:
        case messages.ConfigClientsRequest(limit=limit):
            config = ConfigKey(question.namespace, question.group, question.data_id)
            return messages.ConfigClientsAnswer(n=n, report=parts.configs.describe_clients(config, limit))
        case messages.SubscribersRequest(limit=limit):
            service = ServiceKey(question.namespace, question.group, question.service)
            subscribers = parts.registry.subscriptions.describe_subscribers(service, limit)
            return messages.SubscribersAnswer(n=n, report=subscribers)
        case messages.ClientRequest(ip=ip, limit=limit):
            return messages.ClientAnswer(n=n, report=parts.describe_client(ip, limit))
        case messages.DeliveriesRequest():
            return messages.DeliveriesAnswer(n=n, report=parts.configs.describe_deliveries())
        case messages.PodHealthRequest(uids=uids):
            return messages.PodHealthAnswer(n=n, report=parts.usage.pod_health.describe_pods(uids))
        case messages.NacosClientsRequest():
            return messages.NacosClientsAnswer(n=n, report=parts.describe_nacos_clients())
        case messages.UsageRequest():
            return messages.UsageAnswer(n=n, report=parts.usage.answer_replica(question.question))
        case messages.NotifierRequest():
            return messages.NotifierAnswer(n=n, report=parts.get_notification_failure())
        case messages.SidecarsRequest():
            return messages.SidecarsAnswer(n=n, report=parts.sessions.count_sidecars())
        case messages.RejectionsRequest():
            rejections = parts.api.metrics.rejections.list_rejections()
            return messages.RejectionsAnswer(n=n, report=RejectionReport(rejections=rejections))
    raise TypeError(f"unknown question {question!r}")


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

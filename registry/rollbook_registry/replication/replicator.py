"""Runs the replication protocol on the event loop.

This module feeds catalog writes, peer messages, and the time into the protocol's state machine. It then sends
the resulting messages, logs events, and updates metrics.

Writes made in the same event loop iteration are sent as one batch. Replication is asynchronous, so a client
receives its response before the other replicas have the write.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec
import structlog
from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.config_responses import PodDeliveries
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook_common.api.cluster_view import ClusterView, MemberView, StreamView
from rollbook_common.api.installation import SidecarCounts
from rollbook_common.api.nacos_clients import NacosClientReport
from rollbook_common.api.rejections import RejectionReport
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.configs.core.listener_reports import ListeningReport, PodHealthReport
from rollbook_registry.discovery.outage_detection import OutageState
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.subscriptions.subscriber_reports import SubscriberReport
from rollbook_registry.naming.model.events import Event, EventReason, LeaseWritten, PodsEnded
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord, Registration
from rollbook_registry.replication.client_reports import ClientReport
from rollbook_registry.replication.core.bootstrap import Readiness, SavedReplicaState
from rollbook_registry.replication.core.client_queries import ClientQuery
from rollbook_registry.replication.core.distro import DistroProtocol
from rollbook_registry.replication.core.hybrid_clock import HybridClock
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.membership import choose_instance_checker
from rollbook_registry.replication.core.messages import (
    MESSAGE_TYPES,
    Answer,
    ClientRequest,
    ConfigClientsRequest,
    DeliveriesRequest,
    LoadReport,
    NacosClientsRequest,
    NotifierAnswer,
    NotifierRequest,
    OutageUpdate,
    PodHealthRequest,
    Question,
    Refusal,
    RefusalReason,
    RejectionsRequest,
    ReplicaRank,
    SidecarsRequest,
    StoreReport,
    StreamPosition,
    SubscribersRequest,
    UsageRequest,
    decode_peer_message,
    encode_peer_message,
)
from rollbook_registry.replication.core.outbox import ClusterEvent
from rollbook_registry.replication.peer_connections import PeerConnections
from rollbook_registry.runtime.availability import Availability, OutOfService
from rollbook_registry.runtime.metrics import MetricsRegistry, StaticCounter
from rollbook_registry.storage.core.interface import StorePosition

log = structlog.get_logger("rollbook.cluster")

_DEBUG_EVENTS: Final = {
    ClusterEvent.PULLED_CHANGES,
    ClusterEvent.PULL_RETRIED,
    ClusterEvent.HEARTBEAT_UNKNOWN,
}

_WARNING_EVENTS: Final = {
    ClusterEvent.PEER_LOST,
    ClusterEvent.ISOLATED,
    ClusterEvent.HIDING_HELD_BACK,
    ClusterEvent.PEER_REFUSED,
    ClusterEvent.REFUSED_BY_PEER,
}

_THROTTLED_EVENTS: Final = {ClusterEvent.PEER_REFUSED, ClusterEvent.REFUSED_BY_PEER}
_MISMATCH_EVENTS: Final = {ClusterEvent.DIVERGED: "records", ClusterEvent.LISTS_DIVERGED: "lists"}
_MOVED_TRANSPORTS: Final = ("session", "grpc")

LEAVE_TIMEOUT: Final = 1.0
"""Maximum number of seconds that a stopping replica waits for its peers to receive its last writes."""

REMOVAL_TIMEOUT: Final = 5.0
"""Seconds to wait for another replica to remove an instance, which is long enough to notice if it is lost."""


class Replication:
    """Connects the protocol to the catalog and to the peer connections.

    Attributes:
        ready: Set once this replica can serve clients.

    Args:
        highest_time: Returns the time to report to peers, which is never behind a timestamp already issued.
        answer_question: Reports on this replica's clients when a peer asks.
        assign_health_checks: Receives this replica's share of the health checks whenever a replica starts
            serving or is lost.
        on_isolated: Called when this replica has had no quorum for ``isolation_timeout``.
    """

    def __init__(
        self,
        registry: Registry,
        *,
        expected_replicas: frozenset[int],
        config: DistroConfig,
        hide_share: float,
        rng: random.Random,
        clock: HybridClock,
        highest_time: Callable[[], int],
        metrics: MetricsRegistry,
        saved: SavedReplicaState | None,
        answer_question: Callable[[Question], Answer],
        assign_health_checks: Callable[[Callable[[EntryRef], bool]], None],
        read_store_position: Callable[[], StorePosition | None],
        availability: Availability,
        is_store_moving: bool,
        on_isolated: Callable[[], None],
    ) -> None:
        self._registry = registry
        self._config = config
        self._writes: list[LeaseWrite] = []
        self._pods: list[PodRecord] = []
        self._send_scheduled = False
        self._connections: PeerConnections | None = None
        self._assign_health_checks = assign_health_checks
        self._on_isolated = on_isolated
        self._serving: set[int] = set()
        self._log_throttle = LogThrottle(registry.now)
        self._message_received = asyncio.Event()
        self._next_exchange: asyncio.Task[set[int]] | None = None
        self.ready = asyncio.Event()
        for event_type in (LeaseWritten, PodsEnded):
            registry.listeners[event_type].append(self._record_catalog_event)
        self._protocol = registry.apply(
            lambda c, now: DistroProtocol(
                ordinal=c.ordinal,
                boot=registry.boot,
                expected_replicas=expected_replicas,
                catalog=c,
                config=config,
                hide_share=hide_share,
                rng=rng,
                now=now,
                saved=saved,
            )
        )
        self.ordinal = self._protocol.ordinal
        self.store_lag = self._protocol.store_lag
        self.store_lag.read_position = read_store_position
        self.store_lag.availability, self.store_lag.is_moving = availability, is_store_moving
        self.membership = self._protocol.membership
        self._protocol.on_peer_time = clock.merge_peer_time
        self._protocol.anti_entropy.hybrid_time = highest_time
        self._protocol.client_queries.answer_question = answer_question

        self._event_counter = StaticCounter(
            "rollbook_cluster_turns",
            "Replication events, by event name",
            ("turn",),
            ((event.value,) for event in ClusterEvent),
        )
        self._sent_bytes = StaticCounter(
            "rollbook_cluster_sent_bytes",
            "Bytes sent to other replicas, by message type",
            ("message",),
            ((t,) for t in MESSAGE_TYPES),
        )
        self._mismatches = StaticCounter(
            "rollbook_replica_digest_mismatch",
            "Digest comparisons that found an unexpected difference between replicas",
            ("of",),
            ((what,) for what in _MISMATCH_EVENTS.values()),
        )
        for collector in (self._event_counter, self._sent_bytes, self._mismatches, ClusterCollector(self)):
            metrics.register(collector)
        self.moved_clients = StaticCounter(
            "rollbook_cluster_moved_clients",
            "Clients that this replica asked to reconnect in order to spread the load, by transport",
            ("transport",),
            ((transport,) for transport in _MOVED_TRANSPORTS),
        )
        metrics.register(self.moved_clients)
        self._protocol.barriers.wait_for_subscribers = registry.subscriptions.add_subscriber_barrier
        registry.initial_sync.ends_by_time = False
        registry.other_replicas = self
        self._schedule_send()

    def use_connections(self, peers: PeerConnections) -> None:
        self._connections = peers

    # --- state -------------------------------------------------------------------------------------------

    def readiness(self) -> Readiness:
        return self._protocol.readiness(self._registry.now())

    def serving_replicas(self) -> set[int]:
        return self._protocol.membership.serving_replicas(self._registry.now())

    def _list_checking_replicas(self) -> set[int]:
        """Return the replicas that share the health checks.

        The instances to check come from the store, so replicas with a store problem are excluded, unless that
        would exclude every replica.
        """
        serving = self.serving_replicas()
        excluded = {n for n, peer in self.membership.peers.items() if peer.store and peer.store.is_outdated}
        if self.store_lag.availability.store_reason is not None:
            excluded.add(self.ordinal)
        return serving - excluded or serving

    def _share_health_checks(self) -> Callable[[EntryRef], bool]:
        """Return a predicate that selects the persistent instances that this replica should check.

        The predicate is valid until the set of serving replicas changes.
        """
        serving, ordinal = self._list_checking_replicas(), self.ordinal
        return lambda ref: choose_instance_checker(ref, serving) == ordinal

    def positions_to_save(self) -> dict[int, StreamPosition]:
        return self._protocol.anti_entropy.positions_to_save()

    def report_load(self, describe_load: Callable[[], LoadReport]) -> None:
        """Include this replica's load in its pings."""
        self._protocol.describe_load = describe_load

    def list_encryption_keys(self) -> list[str | None]:
        return self._protocol.membership.list_encryption_keys(self._registry.now())

    def describe_cluster(self) -> ClusterView:
        protocol, now = self._protocol, self._registry.now()
        membership, anti_entropy = protocol.membership, protocol.anti_entropy
        readiness = self.readiness()
        streams = {
            stream.origin: StreamView(
                boot=stream.boot,
                seq=stream.seq,
                leases=len(stream.copies),
                digest=f"{stream.digest:016x}",
                complete=stream.complete,
                orphaned=None if stream.orphaned_at is None else round(now - stream.orphaned_at, 1),
            )
            for stream in (anti_entropy.own_stream, *anti_entropy.streams.values())
        }
        return ClusterView(
            ordinal=protocol.ordinal,
            boot=protocol.boot,
            ready=readiness.ready,
            why=readiness.reason.value,
            rank=protocol.rank.name.lower(),
            replicas=len(membership.expected_replicas),
            majority=membership.is_majority(membership.serving_replicas(now)),
            members=[self._describe_member(ordinal, now) for ordinal in membership.peers],
            streams=streams,
            visible=f"{self._registry.catalog.catalog_digest:016x}",
            turns={event.value: count for event, count in protocol.outbox.event_counts.items()},
        )

    def _describe_member(self, ordinal: int, now: float) -> MemberView:
        membership, own = self._protocol.membership, self._protocol.anti_entropy.own_stream
        peer = membership.peers[ordinal]
        connection = (
            self._connections.find_peer_connection(ordinal) if self._connections is not None else None
        )
        known = peer.positions.get(self._protocol.ordinal)
        behind = own.seq - known.seq if known is not None and known.boot == own.boot else own.seq
        is_heard = membership.hears_peer(ordinal, now)
        store = peer.store if peer.store is not None and is_heard else StoreReport()
        is_leaving = is_heard and peer.load is not None and peer.load.is_handing_over
        return MemberView(
            ordinal=ordinal,
            boot=peer.boot,
            address=connection.address if connection is not None else "",
            heard=is_heard,
            linked=membership.is_linked(ordinal, now),
            rank=peer.rank.name.lower(),
            behind=behind,
            unsent=connection.unsent_bytes if connection is not None else 0,
            store_failure=store.failure,
            is_outdated=store.is_outdated,
            why=store.reason or (OutOfService.STOPPING.value if is_leaving and not store.is_outdated else ""),
        )

    # --- local writes ------------------------------------------------------------------------------------

    def _record_catalog_event(self, event: Event) -> None:
        if isinstance(event, LeaseWritten):
            self._writes.append(event.write)
        elif isinstance(event, PodsEnded):
            self._pods.extend(event.pods)
        self._schedule_send()

    def _schedule_send(self) -> None:
        if not self._send_scheduled:
            self._send_scheduled = True
            asyncio.get_running_loop().call_soon(self._send_messages_and_events)

    def _replicate_recorded_writes(self) -> None:
        if self._writes or self._pods:
            writes, self._writes = self._writes, []
            pods, self._pods = self._pods, []
            self._protocol.replicate_writes(writes, pods, self._registry.now())

    def _send_messages_and_events(self) -> None:
        self._send_scheduled = False
        self._replicate_recorded_writes()
        for event, ordinal, number in self._protocol.outbox.take_cluster_events():
            self._log_cluster_event(event, ordinal, number)
        for recipients, message in self._protocol.outbox.take_messages():
            data = encode_peer_message(message)
            for ordinal in recipients:
                self._send_to_peer(ordinal, data)
            self._sent_bytes.counts[type(message).__struct_config__.tag,] += len(data) * len(recipients)  # type: ignore[index]  # the tag is a string
        if self._protocol.rank is ReplicaRank.READY:
            self._registry.complete_initial_sync()
        if not self.ready.is_set() and self.readiness().ready:
            self.ready.set()

    def _send_to_peer(self, ordinal: int, data: bytes) -> None:
        if self._connections is not None:
            self._connections.send_to_peer(ordinal, data)

    def _log_cluster_event(self, event: ClusterEvent, ordinal: int, number: int) -> None:
        self._event_counter.counts[event.value,] += 1
        write_log = log.info
        if event in _DEBUG_EVENTS or (
            event in _THROTTLED_EVENTS and not self._log_throttle.should_log((event, ordinal))
        ):
            write_log = log.debug
        elif event in _WARNING_EVENTS:
            write_log = log.warning
        elif event in _MISMATCH_EVENTS:
            write_log = log.error
            self._mismatches.counts[_MISMATCH_EVENTS[event],] += 1
        if event is ClusterEvent.READY:
            write_log(event.value, why=self.readiness().reason.value, rank=ReplicaRank(number).name.lower())
        else:
            write_log(event.value, replica=ordinal, number=number)
        if event is ClusterEvent.ISOLATED and self.membership.may_have_unheard_replicas(self._registry.now()):
            # Redirect clients only if another replica may be running. Otherwise they have nowhere to go.
            self._on_isolated()

    def handle_http_heartbeat(self, lease: LeaseId, ref: EntryRef, term: int) -> None:
        self._run_protocol_step(
            lambda now: self._protocol.heartbeat_forwarder.record_or_forward_heartbeat(
                lease, ref, term=term, now=now
            )
        )

    def share_outages(self, state: OutageState) -> None:
        self._protocol.outbox.broadcast(OutageUpdate(state=state))
        self._schedule_send()

    def add_replica_barrier(
        self,
        keys: Collection[ServiceKey],
        pod: str,
        on_acknowledged: Callable[[], None],
        max_proxy_delay: float,
    ) -> Callable[[], int]:
        """Call ``on_acknowledged`` once the other replicas' subscribers have caught up with this replica.

        ``pod`` is the UID of the pod that is being drained, if any. The returned function removes the barrier
        and returns the number of replicas that have not responded.
        """
        self._replicate_recorded_writes()
        now = self._registry.now()
        pods = (
            [record for record in self._registry.catalog.pods.iterate_pod_records(now) if record.uid == pod]
            if pod
            else []
        )
        remove = self._protocol.barriers.start_barrier(keys, pods, on_acknowledged, now, max_proxy_delay)
        self._schedule_send()
        return remove

    async def remove_at_origins(self, registrations: Collection[Registration], reason: EventReason) -> None:
        """Ask the replicas that own these registrations to remove them, and wait until they are gone here."""
        deadline, retry_at = self._registry.now() + REMOVAL_TIMEOUT, 0.0
        # This also removes the registrations of a replica that is lost in the meantime.
        while remaining := self._registry.apply(
            lambda c, now: c.registrations.remove_registrations(registrations, reason, now)
        ):
            now = self._registry.now()
            if now >= deadline:
                raise Problem(
                    "registry_unreachable",
                    f"replica {min(remaining.values())} holds the instance and did not confirm its removal; "
                    "try again, or send the request to that replica",
                )
            if now >= retry_at:
                retry_at = now + self._config.ping_interval
                for registration, origin in remaining.items():
                    self._protocol.request_removal(registration, origin=origin, reason=reason, now=now)
                self._schedule_send()
            self._message_received.clear()
            await wait_for_event(self._message_received, self._config.ping_interval)

    async def exchange_writes(self) -> None:
        """Wait until this replica and its peers have received each other's earlier writes.

        Calls in one event loop iteration share an exchange. A later call cannot join it, because a peer may
        have written something after it responded.

        Raises:
            Problem: 503 ``registry_unreachable`` if a peer that is not lost fails to confirm it in time.
        """
        if self._next_exchange is None:
            self._next_exchange = asyncio.create_task(self._run_exchange(), name="exchange of writes")
        if unconfirmed := await asyncio.shield(self._next_exchange):
            detail = f"cannot confirm the removal, because replica {min(unconfirmed)} is lagging; try again"
            raise Problem("registry_unreachable", detail)

    async def _run_exchange(self) -> set[int]:
        """Repeat the cheapest query until the exchange is complete, and return the peers that timed out."""
        self._next_exchange = None
        self._replicate_recorded_writes()
        now, queries = self._registry.now(), self._protocol.client_queries
        anti_entropy = self._protocol.anti_entropy
        written, waiting = anti_entropy.own_stream.position, self.serving_replicas() - {self.ordinal}
        # A broken link is noticed only after `peer_timeout`, and then the writes must still be relayed.
        deadline, retry_at = now + self._config.peer_timeout + REMOVAL_TIMEOUT, now
        answered = asyncio.Event()
        sent: list[ClientQuery] = []  # Earlier queries stay open, because their responses may only be slow.
        while waiting and now < deadline:
            if now >= retry_at:
                retry_at = now + self._config.ping_interval / 2
                query = queries.start_query(lambda n: NotifierRequest(n=n), on_complete=answered.set, now=now)
                sent.append(query)
                self._schedule_send()
            answered.clear()
            await wait_for_event(answered, retry_at - now)
            now = self._registry.now()
            waiting &= self.serving_replicas()
            for query in sent:
                for ordinal, answer in query.answers.items():
                    positions = answer.streams if isinstance(answer, NotifierAnswer) else {}
                    if anti_entropy.has_exchanged_writes(ordinal, positions, written, now):
                        waiting.discard(ordinal)
        for query in sent:
            queries.end_query(query)
        return waiting

    async def ask_config_clients(
        self, key: ConfigKey, *, limit: int, timeout: float
    ) -> dict[int, ListeningReport | None]:
        """Ask the other replicas which of their clients watch a configuration."""
        namespace, group, data_id = key
        return await self._ask_replicas(
            lambda n: ConfigClientsRequest(
                n=n, namespace=namespace, group=group, data_id=data_id, limit=limit
            ),
            ListeningReport,
            timeout,
        )

    async def ask_subscribers(
        self, key: ServiceKey, *, limit: int, timeout: float
    ) -> dict[int, SubscriberReport | None]:
        namespace, group, service = key
        return await self._ask_replicas(
            lambda n: SubscribersRequest(n=n, namespace=namespace, group=group, service=service, limit=limit),
            SubscriberReport,
            timeout,
        )

    async def ask_client(self, ip: str, *, limit: int, timeout: float) -> dict[int, ClientReport | None]:
        """Ask the other replicas what the clients at ``ip`` read."""
        return await self._ask_replicas(
            lambda n: ClientRequest(n=n, ip=ip, limit=limit), ClientReport, timeout
        )

    async def ask_usage(self, question: msgspec.Raw, *, timeout: float) -> dict[int, msgspec.Raw | None]:
        """Ask the other replicas what their clients use."""
        return await self._ask_replicas(lambda n: UsageRequest(n=n, question=question), msgspec.Raw, timeout)

    async def ask_deliveries(self, *, timeout: float) -> dict[int, PodDeliveries | None]:
        return await self._ask_replicas(lambda n: DeliveriesRequest(n=n), PodDeliveries, timeout)

    async def ask_pod_health(self, uids: list[str], *, timeout: float) -> dict[int, PodHealthReport | None]:
        return await self._ask_replicas(lambda n: PodHealthRequest(n=n, uids=uids), PodHealthReport, timeout)

    async def ask_nacos_clients(self, *, timeout: float) -> dict[int, NacosClientReport | None]:
        return await self._ask_replicas(lambda n: NacosClientsRequest(n=n), NacosClientReport, timeout)

    async def ask_rejections(self, *, timeout: float) -> dict[int, RejectionReport | None]:
        return await self._ask_replicas(lambda n: RejectionsRequest(n=n), RejectionReport, timeout)

    async def ask_notification_failures(self, *, timeout: float) -> dict[int, str | None]:
        """Ask the other replicas why notifications fail."""
        return await self._ask_replicas(lambda n: NotifierRequest(n=n), str, timeout)

    async def ask_sidecars(self, *, timeout: float) -> dict[int, SidecarCounts | None]:
        return await self._ask_replicas(lambda n: SidecarsRequest(n=n), SidecarCounts, timeout)

    async def _ask_replicas[R](
        self, make_request: Callable[[int], Question], report_type: type[R], timeout: float
    ) -> dict[int, R | None]:
        """Return each peer's report, or ``None`` if the peer did not respond within ``timeout`` seconds."""
        complete = asyncio.Event()
        queries = self._protocol.client_queries
        query = queries.start_query(make_request, on_complete=complete.set, now=self._registry.now())
        self._schedule_send()
        try:
            await wait_for_event(complete, timeout)
        finally:
            queries.end_query(query)
        reports = {
            o: each.report for o, each in query.answers.items() if isinstance(each.report, report_type)
        }
        others = sorted(self.membership.expected_replicas - {self.ordinal})
        return {ordinal: reports.get(ordinal) for ordinal in others}

    # --- connection events -------------------------------------------------------------------------------

    def on_peer_connected(self, ordinal: int) -> None:
        self._run_protocol_step(lambda now: self._protocol.add_peer_connection(ordinal, now))

    def on_peer_disconnected(self, ordinal: int, *, process_died: bool) -> None:
        self._run_protocol_step(
            lambda _: self._protocol.remove_peer_connection(ordinal, process_died=process_died)
        )

    def on_peer_message(self, ordinal: int, data: bytes) -> None:
        message = decode_peer_message(data)
        self._message_received.set()
        if isinstance(message, OutageUpdate):
            self._registry.outages.merge_state(ordinal, message.state)
        elif message is not None:
            self._run_protocol_step(lambda now: self._protocol.handle_peer_message(ordinal, message, now))

    def on_refused_by_peer(self, ordinal: int, reason: RefusalReason, detail: str) -> None:
        self._run_protocol_step(
            lambda now: self._protocol.handle_peer_message(
                ordinal, Refusal(reason=reason, detail=detail), now
            )
        )

    def is_peer_heard(self, ordinal: int) -> bool:
        return self._protocol.membership.hears_peer(ordinal, self._registry.now())

    def _run_protocol_step(self, step: Callable[[float], None]) -> None:
        self._replicate_recorded_writes()
        self._registry.apply(lambda _, now: step(now))
        self._schedule_send()

    # --- time --------------------------------------------------------------------------------------------

    async def run_replication(self) -> None:
        pause = min(self._config.ping_interval / 2, self._registry.settings.expiry_tick)
        while True:
            await asyncio.sleep(pause)
            self._run_protocol_step(self._protocol.run_timers)
            serving = self._list_checking_replicas()
            if serving != self._serving:
                self._serving = serving
                self._assign_health_checks(self._share_health_checks())

    async def leave_cluster(self) -> None:
        """Wait up to :data:`LEAVE_TIMEOUT` for peers to receive all our writes, then announce shutdown."""
        self._run_protocol_step(self._protocol.run_timers)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT):
                while self._has_lagging_peer():
                    self._message_received.clear()
                    await self._message_received.wait()
        self._replicate_recorded_writes()
        self._protocol.announce_shutdown()
        self._send_messages_and_events()

    def _has_lagging_peer(self) -> bool:
        own = self._protocol.anti_entropy.own_stream
        return any(
            peer.connected and peer.boot and not peer.left and peer.positions.get(own.origin) != own.position
            for peer in self._protocol.membership.peers.values()
        )


class ClusterCollector(Collector):
    def __init__(self, replication: Replication) -> None:
        self._replication = replication

    def collect(self) -> Iterable[Metric]:
        view = self._replication.describe_cluster()
        yield GaugeMetricFamily(
            "rollbook_cluster_ready",
            "1 if this replica is ready to serve clients, otherwise 0",
            value=float(view.ready),
        )
        yield GaugeMetricFamily(
            "rollbook_cluster_majority",
            "1 if this replica sees a quorum of serving replicas, otherwise 0",
            value=float(view.majority),
        )
        peers = GaugeMetricFamily(
            "rollbook_cluster_peers", "Number of other replicas, by state", labels=("state",)
        )
        peers.add_metric(("expected",), view.replicas - 1)
        peers.add_metric(("heard",), sum(member.heard for member in view.members))
        peers.add_metric(("linked",), sum(member.linked for member in view.members))
        yield peers
        yield GaugeMetricFamily(
            "rollbook_cluster_behind_writes",
            "Number of this replica's writes that the slowest peer was missing at its last ping",
            value=max((member.behind for member in view.members if member.heard), default=0),
        )
        yield GaugeMetricFamily(
            "rollbook_cluster_unsent_bytes",
            "Bytes queued for sending to other replicas",
            value=sum(member.unsent for member in view.members),
        )
        leases = GaugeMetricFamily("rollbook_cluster_leases", "Number of leases, by owner", labels=("owner",))
        own = view.streams[view.ordinal].leases
        lost = sum(s.leases for s in view.streams.values() if s.orphaned is not None)
        leases.add_metric(("own",), own)
        leases.add_metric(("lost",), lost)
        leases.add_metric(("other",), sum(s.leases for s in view.streams.values()) - own - lost)
        yield leases

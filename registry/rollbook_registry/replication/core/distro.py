"""The replication protocol as a state machine without I/O. It is named after the Nacos protocol, Distro.

Its inputs are peer messages, local catalog writes, and the current time. In response, it updates the catalog
and queues messages in its outbox. This module tracks connections, handles hellos and pings, and dispatches
all other messages to the component responsible for them. See ``docs/development/replication.md`` for the
design.
"""

import random
from collections.abc import Callable, Iterable
from typing import Final

from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord, Registration
from rollbook_registry.replication.core.anti_entropy import AntiEntropy
from rollbook_registry.replication.core.barriers import ReplicaBarriers
from rollbook_registry.replication.core.bootstrap import (
    Bootstrap,
    Readiness,
    ReadinessReason,
    SavedReplicaState,
)
from rollbook_registry.replication.core.client_queries import ClientQueries
from rollbook_registry.replication.core.divergence_repair import ContentComparison
from rollbook_registry.replication.core.heartbeat_forwarding import HeartbeatForwarder
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.membership import Membership, ReplicaPeer
from rollbook_registry.replication.core.messages import (
    MERGE_RULES_VERSION,
    PROTOCOL_VERSION,
    Answer,
    AnyPeerMessage,
    BarrierReached,
    BarrierRequest,
    ContentDigest,
    ForwardedHeartbeats,
    Hello,
    LeaseChanges,
    Leaving,
    LoadReport,
    PeerPing,
    PodUpdates,
    PullPart,
    PullRequest,
    Question,
    Refusal,
    RefusalReason,
    RelayedMessage,
    RemovalRequest,
    ReplicaRank,
    decode_peer_message,
)
from rollbook_registry.replication.core.outbox import ClusterEvent, Outbox
from rollbook_registry.replication.core.quorum_and_lost_replicas import OrphanedLeases
from rollbook_registry.replication.core.store_lag import StoreLag
from rollbook_registry.runtime.availability import OutOfService

DIGESTS_PER_TICK: Final = 500
"""Number of changed lists whose digests are precomputed per tick. Keeps each tick to a few milliseconds."""


class DistroProtocol:
    """One replica's side of the protocol.

    Args:
        ordinal: This replica's identity, which is independent of its address.
        boot: A random ID for this process.
        expected_replicas: The ordinals of all configured replicas.
        hide_share: The largest fraction of all leases that this replica may hide while it has no quorum.
        saved: The state loaded from the local disk, if any.
    """

    def __init__(
        self,
        *,
        ordinal: int,
        boot: str,
        expected_replicas: frozenset[int],
        catalog: Catalog,
        config: DistroConfig,
        hide_share: float,
        rng: random.Random,
        now: float,
        saved: SavedReplicaState | None = None,
    ) -> None:
        self.ordinal = ordinal
        self.boot = boot
        self._catalog = catalog
        self._config = config
        self._leaving = False
        self._ordinal_taken_at: float | None = None
        self._next_ping = now
        self._next_digest = now + config.digest_interval * (0.5 + rng.random())
        self.membership = Membership(
            ordinal=ordinal, expected_replicas=expected_replicas, peer_timeout=config.peer_timeout
        )
        self.outbox = Outbox(self.membership)
        self.anti_entropy = AntiEntropy(
            self.membership, boot=boot, catalog=catalog, config=config, outbox=self.outbox, rng=rng
        )
        self.comparison = ContentComparison(self.anti_entropy, boot=boot, catalog=catalog, outbox=self.outbox)
        self.heartbeat_forwarder = HeartbeatForwarder(self.membership, outbox=self.outbox, catalog=catalog)
        self.client_queries = ClientQueries(self.membership, self.outbox)
        self.client_queries.stream_positions = self.anti_entropy.stream_positions
        self.barriers = ReplicaBarriers(
            self.membership, self.anti_entropy, outbox=self.outbox, catalog=catalog
        )
        self.orphans = OrphanedLeases(
            self.membership, self.anti_entropy, self.outbox, catalog, config, hide_share
        )
        self.bootstrap = Bootstrap(
            self.membership,
            self.anti_entropy,
            self.orphans,
            outbox=self.outbox,
            catalog=catalog,
            config=config,
            saved=saved,
            now=now,
            on_rank_change=self._ping_peers,
        )
        self.store_lag = StoreLag(self.membership, rng)
        self.describe_load: Callable[[], LoadReport | None] = lambda: None
        self.on_peer_time: Callable[[int], None] = lambda _: None

    # --- state -----------------------------------------------------------------------------------------

    @property
    def rank(self) -> ReplicaRank:
        return self.anti_entropy.rank

    def readiness(self, now: float) -> Readiness:
        if self._leaving or OutOfService.STOPPING in self.store_lag.availability:
            return Readiness(ready=False, reason=ReadinessReason.LEAVING)
        if self._ordinal_taken_at is not None and now - self._ordinal_taken_at < self._config.peer_timeout:
            return Readiness(ready=False, reason=ReadinessReason.REPLACED)
        if reason := self.store_lag.find_reason_not_to_serve(now):
            return Readiness(ready=False, reason=reason)
        return Readiness(self.rank.serves, self.bootstrap.reason)

    # --- connections -----------------------------------------------------------------------------------

    def add_peer_connection(self, ordinal: int, now: float) -> None:
        peer = self.membership.get_or_add_peer(ordinal)
        peer.connected, peer.process_died = True, False
        self._send_hello(peer)
        self._send_ping(peer, now)

    def remove_peer_connection(self, ordinal: int, *, process_died: bool = False) -> None:
        """Record a closed connection. The peer is not considered lost until ``peer_timeout`` has passed."""
        peer = self.membership.get_or_add_peer(ordinal)
        peer.connected, peer.process_died = False, process_died
        self.anti_entropy.abandon_pull(ordinal)

    def handle_peer_message(self, ordinal: int, message: AnyPeerMessage, now: float) -> None:  # noqa: C901, PLR0912
        if ordinal == self.ordinal:
            return
        peer = self.membership.get_or_add_peer(ordinal)
        match message:
            case Hello():
                self._handle_hello(peer, message, now)
            case Refusal(reason=reason):
                self.outbox.record_cluster_event(ClusterEvent.REFUSED_BY_PEER, ordinal)
                if reason is RefusalReason.ORDINAL_TAKEN:
                    self._ordinal_taken_at = now
            case PeerPing():
                self.on_peer_time(message.time)
                self._handle_ping(peer, message, now)
            case _ if not peer.boot or peer.left:
                pass  # ignore the peer until its Hello has been accepted
            case LeaseChanges():
                if message.boot == peer.boot:
                    self.on_peer_time(message.time)
                    self.anti_entropy.handle_change(peer, message, now)
                    self.barriers.check_peer_barriers(now)
            case ContentDigest():
                if message.boot == peer.boot:
                    self.comparison.handle_digest(peer, message, now)
            case PodUpdates(pods=pods):
                self._catalog.pod_removal.apply_pod_records(pods, now)
            case PullRequest():
                self.anti_entropy.handle_pull(peer, message, now)
            case PullPart():
                self.anti_entropy.handle_part(peer, message, now)
                self.barriers.check_peer_barriers(now)
            case ForwardedHeartbeats():
                self.heartbeat_forwarder.handle_forwarded_heartbeats(message, now, sender=ordinal)
            case RelayedMessage():
                self._handle_relayed_message(peer, message, now)
            case Leaving(boot=boot):
                if boot == peer.boot:
                    peer.left = True
                    self.anti_entropy.abandon_pull(ordinal)
                    self.outbox.record_cluster_event(ClusterEvent.PEER_LEFT, ordinal)
                    self.orphans.update_peer_presence(now)
            case _:
                self._handle_routed_message(peer, message, now)

    def _handle_relayed_message(self, peer: ReplicaPeer, relayed: RelayedMessage, now: float) -> None:
        if relayed.to == self.ordinal:
            if (message := decode_peer_message(relayed.data)) is not None:
                self._handle_routed_message(self.membership.get_or_add_peer(relayed.sender), message, now)
        elif relayed.sender == peer.ordinal:  # at most one hop
            self.outbox.send_to(relayed.to, relayed)

    def _handle_routed_message(self, peer: ReplicaPeer, message: AnyPeerMessage, now: float) -> None:
        """Handle the requests and responses, which can arrive either directly or through a third replica."""
        match message:
            case BarrierRequest():
                self.barriers.handle_barrier_request(peer, message, now)
            case BarrierReached(n=n):
                self.barriers.handle_barrier_reached(peer, n)
            case Question():
                self.client_queries.handle_request(peer, message, now)
            case Answer():
                self.client_queries.handle_answer(peer, message)
            case RemovalRequest(registration=registration):
                lease = self._catalog.get_lease(registration.lease)
                if lease is not None and lease.origin == self.ordinal:
                    reason = EventReason.FORCED if message.forced else EventReason.DEREGISTERED
                    reason = EventReason.RELEASED if message.released else reason
                    self._catalog.registrations.remove_registrations([registration], reason, now)
            case _:
                pass

    # --- local events ----------------------------------------------------------------------------------

    def request_removal(
        self, registration: Registration, *, origin: int, reason: EventReason, now: float
    ) -> None:
        request = RemovalRequest(
            registration=registration,
            forced=reason is EventReason.FORCED,
            released=reason is EventReason.RELEASED,
        )
        self.outbox.route_to(origin, request, now)

    def replicate_writes(self, writes: list[LeaseWrite], pods: Iterable[PodRecord], now: float) -> None:
        records = list(pods)
        if records:
            self.outbox.broadcast(PodUpdates(pods=records))
        for change in self.anti_entropy.append_own_writes(writes, now):
            self.outbox.broadcast(change)

    def announce_shutdown(self) -> None:
        self._leaving = True
        self.outbox.broadcast(Leaving(boot=self.boot))

    def run_timers(self, now: float) -> None:
        """Run all periodic work. Call this at least twice per ping interval."""
        self.orphans.update_orphans(now)
        self.store_lag.update_lag(now)
        self.bootstrap.continue_bootstrap(now)
        self.anti_entropy.retry_pulls_and_rechecks(now)
        self.heartbeat_forwarder.send_heartbeat_batches()
        self.barriers.retry_barriers(now)
        self._catalog.services.update_digests(DIGESTS_PER_TICK)
        if now >= self._next_ping:
            self._next_ping = now + self._config.ping_interval
            for peer in self.membership.peers.values():
                if not peer.knows_our_boot:
                    self._send_hello(peer)
                peer.knows_our_boot = False
            self._ping_peers(now)
        if now >= self._next_digest:
            self._next_digest = now + self._config.digest_interval
            if self.rank.serves and not self._leaving:
                self.outbox.broadcast(self.comparison.make_digest())

    # --- hellos and pings ------------------------------------------------------------------------------

    def _send_hello(self, peer: ReplicaPeer) -> None:
        self.outbox.send_to(
            peer.ordinal,
            Hello(
                proto=PROTOCOL_VERSION,
                ordinal=self.ordinal,
                boot=self.boot,
                rules=MERGE_RULES_VERSION,
                encryption_key=self._config.encryption_key,
            ),
        )

    def _handle_hello(self, peer: ReplicaPeer, hello: Hello, now: float) -> None:
        peer.refusal = self._check_hello(peer, hello, now)
        if peer.refusal is not None:
            self.outbox.record_cluster_event(ClusterEvent.PEER_REFUSED, peer.ordinal)
            detail = (
                f"rejected a hello with ordinal {hello.ordinal} and protocol version {hello.proto}; "
                f"this replica uses protocol version {PROTOCOL_VERSION}"
            )
            self.outbox.send_to(peer.ordinal, Refusal(reason=peer.refusal, detail=detail))
            return
        if peer.boot != hello.boot:
            if peer.boot:
                self.outbox.record_cluster_event(ClusterEvent.PEER_REBOOTED, peer.ordinal)
            self.anti_entropy.abandon_pull(peer.ordinal)
            self.barriers.forget_peer_barriers(peer.ordinal)
            peer.reset_for_boot(hello.boot)
            peer.rules_version = hello.rules
            peer.encryption_key = hello.encryption_key
            self._send_hello(peer)
        self._send_ping(peer, now)

    def _check_hello(self, peer: ReplicaPeer, hello: Hello, now: float) -> RefusalReason | None:
        if hello.ordinal != peer.ordinal:
            return RefusalReason.WRONG_ORDINAL
        if hello.proto < PROTOCOL_VERSION - 1:
            return RefusalReason.PROTO_TOO_OLD
        if hello.proto > PROTOCOL_VERSION + 1:
            return RefusalReason.PROTO_TOO_NEW
        if peer.boot not in {"", hello.boot} and self.membership.hears_peer(peer.ordinal, now):
            return RefusalReason.ORDINAL_TAKEN
        return None

    def _ping_peers(self, now: float) -> None:
        for peer in self.membership.peers.values():
            self._send_ping(peer, now)

    def _send_ping(self, peer: ReplicaPeer, now: float) -> None:
        if self._leaving:
            return
        self.outbox.send_to(
            peer.ordinal,
            PeerPing(
                boot=self.boot,
                to=peer.boot,
                rank=self.rank,
                hears=[o for o in self.membership.peers if self.membership.hears_peer(o, now)],
                links=self.membership.linked_ordinals(now),
                streams=self.anti_entropy.stream_positions(),
                pods=self._catalog.pods.digest,
                time=self.anti_entropy.hybrid_time(),
                store=self.store_lag.make_report(),
                load=self.describe_load(),
                overloaded_ports=self._catalog.overloads.list_overloaded_ports(now),
            ),
        )

    def _handle_ping(self, peer: ReplicaPeer, ping: PeerPing, now: float) -> None:
        if ping.to == self.boot:
            peer.knows_our_boot = True
            self._ordinal_taken_at = None
        else:
            self._send_hello(peer)
        if ping.boot != peer.boot or peer.left:
            # Our next ping carries the boot ID that we have on record, which prompts the peer to send a
            # Hello. Replying immediately would cause an endless exchange between two replicas that reject
            # each other.
            return
        peer.update_from_ping(ping, now)
        for port in ping.overloaded_ports:
            self._catalog.overloads.record_overload(port, now)
        self.store_lag.update_lag(now)
        if ping.pods == self._catalog.pods.digest:
            peer.pull_pods_at = None
        elif peer.pull_pods_at is None:
            # Pull immediately if the peer was lost. Otherwise, wait to see whether the difference persists,
            # because an update may be in flight.
            peer.pull_pods_at = now if not peer.present else now + self._config.digest_interval
        if not peer.present:
            self.orphans.update_peer_presence(now)
        self.anti_entropy.check_caught_up(peer, now)
        if not self.rank.serves and (
            peer.rank is ReplicaRank.READY or self.membership.all_replicas_linked(now)
        ):
            # Don't wait for the next tick. Either this peer has a catalog to copy, or we have now heard from
            # every replica that could have one.
            self.bootstrap.continue_bootstrap(now)
        self.anti_entropy.pull_missing_writes(now)

"""Handles orphans, which are the leases of lost replicas.

Orphans remain visible while their clients reconnect to other replicas, and are hidden after ``orphan_ttl``. A
replica without a quorum is more cautious, because it may be the one that is cut off. It hides orphans only if
there are few of them and the missing replicas are known to be dead.

The timer for orphans runs only while the replica has a quorum, so after a partition heals, the replica has
time to hear from all its peers before it hides anything.

A replica that is cut off tells its sessions to reconnect elsewhere, because the replicas that have the quorum
would otherwise hide their instances. It also rejects new sessions briefly, because a Kubernetes Service could
route the clients straight back to it.
"""

import dataclasses
from typing import Final

from rollbook_common.kubernetes.pod_report_format import READINESS_TTL
from rollbook_common.program.pausable_computations import REMOVALS_PER_STEP
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.replication.core.anti_entropy import AntiEntropy
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.membership import Membership
from rollbook_registry.replication.core.outbox import ClusterEvent, Outbox
from rollbook_registry.replication.core.write_stream import ReplicationStream

TIMEOUT_FACTOR_PER_REPLICA: Final = 3.0
"""Each silent replica adds this multiple of the normal timeout to the timeouts of plain HTTP clients.

These clients send each heartbeat to an arbitrary replica, which may be the silent one. With one of three
replicas silent, the timeout covers twelve heartbeats, and the chance that all twelve go to that replica is
about 1 in 500,000.
"""


@dataclasses.dataclass(eq=False, repr=False)
class OrphanedLeases:
    """Freezes the leases of a lost replica, and hides them if no other replica takes them over."""

    _membership: Membership
    _anti_entropy: AntiEntropy
    _outbox: Outbox
    _catalog: Catalog
    _config: DistroConfig
    _hide_share: float

    _majority_since: float | None = None
    _minority_since: float | None = None
    _has_had_quorum: bool = False
    _isolated: bool = False
    _next_hide_attempt: float = 0.0
    _unheard_replicas: int = 0
    _unheard_since: float = 0.0

    def update_orphans(self, now: float) -> None:
        self.update_peer_presence(now)
        self._extend_heartbeat_timeouts(now)
        self._update_majority(now)
        self._silence_pod_reports(now)
        self._hide_expired_orphans(now)

    def update_peer_presence(self, now: float) -> None:
        alive = self._membership.live_replicas(now)
        for peer in self._membership.peers.values():
            present = peer.ordinal in alive or self._membership.hears_peer(peer.ordinal, now)
            if present != peer.present:
                peer.present = present
                self._outbox.record_cluster_event(
                    ClusterEvent.PEER_FOUND if present else ClusterEvent.PEER_LOST, peer.ordinal
                )
        for stream in self._anti_entropy.streams.values():
            is_alive = self._is_origin_alive(stream.origin, stream.boot, now)
            if stream.orphaned_at is None and not is_alive:
                stream.orphaned_at = now
                self._catalog.orphans.mark_replica_lost(stream.origin, now)
                self._outbox.record_cluster_event(ClusterEvent.ORPHANED, stream.origin, len(stream.copies))
            elif stream.orphaned_at is not None and is_alive and stream.complete:
                stream.orphaned_at = None
                self._anti_entropy.recheck_returned_origin(stream, now)
                self._catalog.orphans.mark_replica_back(stream.origin, now)
                self._outbox.record_cluster_event(ClusterEvent.ADOPTED, stream.origin, len(stream.copies))

    def remove_orphans(self, stream: ReplicationStream, now: float) -> None:
        ids = self._catalog.orphans.foreign_lease_ids(stream.origin)
        self._catalog.orphans.hide_leases(ids[:REMOVALS_PER_STEP], origin=stream.origin, now=now)
        self._anti_entropy.hide_gradually(ids[REMOVALS_PER_STEP:], stream.origin, now)
        del self._anti_entropy.streams[stream.origin]
        self._outbox.record_cluster_event(ClusterEvent.HIDDEN, stream.origin, len(ids))

    def _is_origin_alive(self, origin: int, boot: str, now: float) -> bool:
        """Return whether the process that wrote a stream is heard by this replica or by a linked peer."""
        if not boot:
            return False
        if self._membership.hears_peer(origin, now):
            return self._membership.peers[origin].boot == boot
        peer = self._membership.peers.get(origin)
        if peer is not None and peer.left:
            return False
        return any(
            (position := linked_peer.positions.get(origin)) is not None and position.boot == boot
            for linked_peer in self._membership.peers_linked_to(origin, now)
        )

    def _extend_heartbeat_timeouts(self, now: float) -> None:
        unheard = self._membership.count_unheard_replicas(now)
        if unheard >= self._unheard_replicas:
            self._unheard_since = now
        elif now - self._unheard_since < self._config.heartbeat_timeout:
            # Keep the longer timeouts until that replica's clients have had time to send another heartbeat.
            return
        if unheard != self._unheard_replicas:
            self._unheard_replicas = unheard
            self._catalog.expiry.set_http_silence_factor(1.0 + TIMEOUT_FACTOR_PER_REPLICA * unheard)

    def _update_majority(self, now: float) -> None:
        if self._membership.is_majority(self._membership.serving_replicas(now)):
            self._minority_since = None
            if self._majority_since is None:
                self._majority_since = now
                self._has_had_quorum = True
            if self._isolated:
                self._isolated = False
                self._catalog.orphans.resume_session_expiry(now)
            return
        self._majority_since = None
        if self._minority_since is None:
            self._minority_since = now
        if self._isolated:
            return
        is_cut_off = self._membership.count_unheard_replicas(now) > 0
        # During startup, a peer appears silent from the handshake until its first ping. That is not a
        # partition, so record the time only if this replica has had a quorum before.
        if is_cut_off and self._has_had_quorum:
            self._catalog.orphans.mark_cut_off(now)
        if now - self._minority_since >= self._config.isolation_timeout:
            self._isolated = True
            if self._anti_entropy.rank.serves:
                self._outbox.record_cluster_event(ClusterEvent.ISOLATED, self._membership.ordinal)
                if is_cut_off:
                    self._catalog.orphans.suspend_session_expiry(now)

    def _silence_pod_reports(self, now: float) -> None:
        """Silence the reports of an operator that was lost with its replica, as when their node fails."""
        if self._majority_since is None or not self._catalog.groups.nacos_pods.by_address:
            return
        for stream in self._anti_entropy.streams.values():
            if stream.orphaned_at is not None:
                last_heard = max(self._majority_since, stream.orphaned_at - self._config.peer_timeout)
                if now - last_heard >= READINESS_TTL:
                    self._catalog.orphans.silence_pod_reports(stream.origin, now)

    def _hide_expired_orphans(self, now: float) -> None:
        """Hide orphans whose time has run out. Operator leases are taken over instead of being hidden.

        The timer restarts when a quorum is regained, because a replica that was isolated needs time to hear
        from all its peers before it gives up on their leases. The timer is paused while any replica is
        overloaded, because that replica may be rejecting the connections of the lost replica's clients.
        """
        after, since = self._config.orphan_ttl, self._majority_since or 0.0
        count_seconds = self._catalog.overloads.count_available_seconds
        due = [
            s
            for s in self._anti_entropy.streams.values()
            if s.orphaned_at is not None and count_seconds(max(since, s.orphaned_at), now) >= after
        ]
        if not due:
            return
        if self._majority_since is None:
            if now < self._next_hide_attempt:
                return
            left = sum(len(self._catalog.orphans.foreign_lease_ids(s.origin)) for s in due)
            if (
                self._membership.count_unheard_replicas(now)
                or left > self._hide_share * self._catalog.lease_count
            ):
                # It is unlikely that this many replicas or clients died at the same time. This replica is
                # probably isolated, so keep the leases in their last known state.
                self._next_hide_attempt = now + self._config.digest_interval
                self._outbox.record_cluster_event(
                    ClusterEvent.HIDING_HELD_BACK, self._membership.ordinal, left
                )
                return
        for stream in due:
            self._catalog.orphans.take_over_operators(stream.origin, now)
            self.remove_orphans(stream, now)

"""Leases of lost replicas stay listed until another replica takes them over or their time is up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rollbook_registry.replication.outbox import ClusterEvent

if TYPE_CHECKING:
    from rollbook_registry.naming.catalog import Catalog
    from rollbook_registry.replication.anti_entropy import AntiEntropy
    from rollbook_registry.replication.distro_config import DistroConfig
    from rollbook_registry.replication.membership import Membership
    from rollbook_registry.replication.outbox import Outbox
    from rollbook_registry.replication.write_stream import ReplicationStream

TIMEOUT_FACTOR_PER_REPLICA: Final = 3.0
"""For each replica that is not heard, plain HTTP clients may be silent for this many times longer. They send
heartbeats to any replica: of three heartbeats one goes to the missing replica, and twelve in a row with a
probability of 1 in 500,000.
"""


class OrphanedLeases:
    """Freezes leases whose replica is lost, and hides them if no other replica takes them over."""

    def __init__(
        self,
        membership: Membership,
        anti_entropy: AntiEntropy,
        *,
        outbox: Outbox,
        catalog: Catalog,
        config: DistroConfig,
        hide_share: float,
    ) -> None:
        self._membership = membership
        self._anti_entropy = anti_entropy
        self._outbox = outbox
        self._catalog = catalog
        self._config = config
        self._hide_share = hide_share
        self._majority_since: float | None = None
        self._minority_since: float | None = None
        self._isolated = False
        self._next_hide_attempt = 0.0
        self._unheard_replicas = 0
        self._unheard_since = 0.0

    def update_orphans(self, now: float) -> None:
        self.update_peer_presence(now)
        self._extend_heartbeat_timeouts(now)
        self._update_majority(now)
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
                self._catalog.mark_replica_lost(stream.origin, now)
                self._outbox.record_cluster_event(ClusterEvent.ORPHANED, stream.origin, len(stream.copies))
            elif stream.orphaned_at is not None and is_alive and stream.complete:
                stream.orphaned_at = None
                self._anti_entropy.recheck_returned_origin(stream, now)
                self._catalog.mark_replica_back(stream.origin, now)
                self._outbox.record_cluster_event(ClusterEvent.ADOPTED, stream.origin, len(stream.copies))

    def remove_orphans(self, stream: ReplicationStream, now: float) -> None:
        ids = self._catalog.foreign_lease_ids(stream.origin)
        self._catalog.hide_leases(ids, origin=stream.origin, now=now)
        del self._anti_entropy.streams[stream.origin]
        self._outbox.record_cluster_event(ClusterEvent.HIDDEN, stream.origin, len(ids))

    def _is_origin_alive(self, origin: int, boot: str, now: float) -> bool:
        """Whether a live replica hears the process that a stream is from."""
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
            # Clients of the lost replica have not sent a heartbeat to another one yet.
            return
        if unheard != self._unheard_replicas:
            self._unheard_replicas = unheard
            self._catalog.set_http_silence_factor(1.0 + TIMEOUT_FACTOR_PER_REPLICA * unheard)

    def _update_majority(self, now: float) -> None:
        if self._membership.is_majority(self._membership.serving_replicas(now)):
            self._minority_since = None
            if self._majority_since is None:
                self._majority_since = now
            if self._isolated:
                self._isolated = False
                self._catalog.resume_session_expiry(now)
            return
        self._majority_since = None
        if self._minority_since is None:
            self._minority_since = now
        if not self._isolated and now - self._minority_since >= self._config.isolation_timeout:
            self._isolated = True
            if self._anti_entropy.rank.serves:
                self._outbox.record_cluster_event(ClusterEvent.ISOLATED, self._membership.ordinal)
                if self._membership.count_unheard_replicas(now):
                    self._catalog.suspend_session_expiry(now)

    def _hide_expired_orphans(self, now: float) -> None:
        """Leases of operators are kept by :meth:`Catalog.take_over_operators`.

        With a majority, the time runs only while there is one: a replica that was isolated for long needs
        time to hear from all others before it gives up their leases.
        """
        after, since = self._config.orphan_ttl, self._majority_since or 0.0
        due = [
            s
            for s in self._anti_entropy.streams.values()
            if s.orphaned_at is not None and now - max(since, s.orphaned_at) >= after
        ]
        if not due:
            return
        if self._majority_since is None:
            if now < self._next_hide_attempt:
                return
            left = sum(len(self._catalog.foreign_lease_ids(s.origin)) for s in due)
            if (
                self._membership.count_unheard_replicas(now)
                or left > self._hide_share * self._catalog.lease_count
            ):
                # So many replicas or clients are unlikely to have died at once. This replica is probably the
                # isolated one, so the leases stay as last known.
                self._next_hide_attempt = now + self._config.digest_interval
                self._outbox.record_cluster_event(
                    ClusterEvent.HIDING_HELD_BACK, self._membership.ordinal, left
                )
                return
        for stream in due:
            self._catalog.take_over_operators(stream.origin, now)
            self.remove_orphans(stream, now)

"""Builds a starting replica's catalog from its peers and its snapshot.

Each replica owns the leases of its clients and keeps copies of all other leases. After a restart, different
versions of its own leases may exist on its disk and on each peer. The rank of a replica
(:class:`ReplicaRank`) determines how far its copy is trusted:

- A ready peer's copy replaces the snapshot. Any lease that is missing from that copy has ended.
- If no peer is ready, the replica loads its snapshot and merges in each peer's copy of its own leases,
  keeping the newer version of each lease. It then serves clients with rank ``PROVISIONAL``, and becomes
  ``READY`` once all clients have had time to reconnect.
- A replica without a snapshot copies the catalog of any serving peer, or waits for a peer to load its
  snapshot. It starts empty only if all replicas, or after a short wait a quorum of them, are empty too.

A replica writes no snapshot before it serves clients, because that would overwrite a more complete one.
"""

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import NamedTuple

import msgspec

from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord
from rollbook_registry.replication.core.anti_entropy import AntiEntropy
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.membership import Membership, ReplicaPeer
from rollbook_registry.replication.core.messages import PODS_ORIGIN, PullPart, ReplicaRank, StreamPosition
from rollbook_registry.replication.core.outbox import ClusterEvent, Outbox
from rollbook_registry.replication.core.quorum_and_lost_replicas import OrphanedLeases
from rollbook_registry.replication.core.write_stream import ReplicationStream
from rollbook_registry.runtime.availability import OutOfService


class ReadinessReason(StrEnum):
    """Why a replica is or is not ready. The values appear in logs and ``/cluster`` and must not change."""

    # Ready:
    ALONE = "alone"  # no other replicas are configured
    FROM_PEER = "from_peer"  # copied a peer's catalog
    FROM_DISK = "from_disk"  # loaded its snapshot because no ready peer appeared in time
    NO_DATA_ANYWHERE = "all_bookless"  # started empty because no replica has data
    SETTLED = "settled"  # all clients have had time to reconnect
    # Not ready:
    LISTENING = "listening"  # waiting for a ready peer
    PULLING = "pulling"  # copying a peer's catalog
    NO_MAJORITY = "no_majority"  # has no data, and reaches too few peers to be sure that none exists
    WAITING_FOR_DISK = "waiting_for_disk"  # a peer is about to load its snapshot
    LEAVING = "leaving"  # shutting down
    REPLACED = "replaced"  # another process is using this ordinal


class Readiness(NamedTuple):
    ready: bool
    reason: ReadinessReason | OutOfService


class SavedReplicaState(NamedTuple):
    """The state that this replica saved to disk before it restarted.

    Attributes:
        writes: The saved leases, each paired with the ordinal of its origin.
        pods: The terminating and fenced pods.
        positions: The boot ID and last sequence number of each stream.
        apply_removals: Applies the journaled removals to a lease, or to one piece of a split lease. Returns
            ``None`` if nothing remains.
    """

    writes: list[tuple[int, LeaseWrite]]
    pods: list[PodRecord]
    positions: Mapping[int, tuple[str, int]] = frozendict()
    apply_removals: Callable[[LeaseWrite], LeaseWrite | None] = lambda write: write


class _CatalogTransfer(NamedTuple):
    """An ongoing copy of a peer's catalog. ``origins`` lists the streams that remain to be pulled."""

    source: int
    boot: str
    rank: ReplicaRank
    origins: list[int]


class _OwnLeasesCopy:
    """Reassembles a peer's copy of this replica's own leases. A large lease can span several parts."""

    def __init__(self) -> None:
        self.ids: set[LeaseId] = set()
        self.ended_elsewhere: dict[LeaseId, int] = {}
        self._incomplete_lease: LeaseWrite | None = None

    def add_own_leases_part(self, part: PullPart) -> list[LeaseWrite]:
        """Add a part and return the leases that it completes."""
        self.ended_elsewhere.update(part.overtaken)
        complete = []
        for index, write in enumerate(part.writes):
            lease = self._incomplete_lease
            if write.whole:
                lease = write
            elif lease is None or lease.id != write.id:
                continue  # the lease has ended, so its first piece was never sent
            else:
                lease = msgspec.structs.replace(lease, put=[*lease.put, *write.put])
            if part.split and index == len(part.writes) - 1:
                self._incomplete_lease = lease
            else:
                self._incomplete_lease = None
                self.ids.add(lease.id)
                complete.append(lease)
        return complete


class Bootstrap:
    """Advances a starting replica through the ranks until it is ``READY``."""

    def __init__(
        self,
        membership: Membership,
        anti_entropy: AntiEntropy,
        orphans: OrphanedLeases,
        *,
        outbox: Outbox,
        catalog: Catalog,
        config: DistroConfig,
        saved: SavedReplicaState | None,
        now: float,
        on_rank_change: Callable[[float], None],
    ) -> None:
        self._membership = membership
        self._anti_entropy = anti_entropy
        self._orphans = orphans
        self._outbox = outbox
        self._catalog = catalog
        self._config = config
        self._saved = saved
        self._apply_removals = saved.apply_removals if saved is not None else lambda write: write
        self._saved_position = (
            StreamPosition(*saved.positions.get(membership.ordinal, ("", 0))) if saved is not None else None
        )
        self._saved_streams: dict[int, ReplicationStream] | None = None
        self._on_rank_change = on_rank_change
        self._listening_since = self._ready_since = now
        # Our own leases that were restored from disk or from a peer, with their last heartbeat times.
        self._restored_leases: dict[LeaseId, float] = {}
        self._own_leases_copy: _OwnLeasesCopy | None = None
        # Set once a ready peer's copy of our leases has been applied, which makes the snapshot's copy
        # obsolete.
        self._own_leases_final = False
        # The rank that each peer had when we merged its copy of our leases.
        self._merged_ranks: dict[int, ReplicaRank] = {}
        self._transfer: _CatalogTransfer | None = None
        self.reason = ReadinessReason.LISTENING
        anti_entropy.rank = ReplicaRank.EMPTY if saved is None else ReplicaRank.SAVED
        anti_entropy.on_pull_finished = self._continue_catalog_transfer
        anti_entropy.on_own_leases = self._restore_own_leases_part
        anti_entropy.find_saved_stream = lambda origin: self._get_saved_streams().get(origin)
        if saved is not None:
            # These pod states are permanent, so they are valid no matter how old the snapshot is.
            catalog.pod_removal.apply_pod_records(saved.pods, now)
        if membership.expected_replicas == {membership.ordinal}:
            self._restore_from_disk(now)
            # There is no peer to wait for, but the clients still have to reconnect.
            self._change_rank(ReplicaRank.PROVISIONAL, ReadinessReason.ALONE, now)

    @property
    def rank(self) -> ReplicaRank:
        return self._anti_entropy.rank

    def continue_bootstrap(self, now: float) -> None:
        if self.rank is ReplicaRank.READY:
            return
        if self._transfer is not None:
            self._check_catalog_transfer(now)
        elif self.rank.serves:
            self._try_to_become_ready(now)
        else:
            self._find_catalog_source(now)

    # --- choosing a source -----------------------------------------------------------------------------

    def _has_unmerged_copy(self, peer: ReplicaPeer) -> bool:
        """Return whether we still need to merge this peer's copy of our leases.

        The copy is merged again whenever the peer's rank rises, because the peer may have gained leases by
        loading its snapshot or copying another replica's catalog.
        """
        return peer.rank > self._merged_ranks.get(peer.ordinal, ReplicaRank.EMPTY)

    def _get_linked_peers(self, now: float) -> list[ReplicaPeer]:
        return [self._membership.peers[o] for o in self._membership.linked_ordinals(now)]

    def _find_catalog_source(self, now: float) -> None:
        peers = self._get_linked_peers(now)
        best = max((p for p in peers if p.rank.serves), key=lambda p: (p.rank, -p.ordinal), default=None)
        if best is not None and (best.rank is ReplicaRank.READY or self.rank is ReplicaRank.EMPTY):
            self._start_catalog_transfer(best, now)
        elif self.rank is ReplicaRank.EMPTY and self._all_replicas_empty(peers):
            self._change_rank(ReplicaRank.PROVISIONAL, ReadinessReason.NO_DATA_ANYWHERE, now)
        elif now - self._listening_since < self._config.bootstrap_wait:
            pass
        elif self.rank is ReplicaRank.SAVED:
            self._restore_from_disk(now)
            # Peers may have leases of ours that the snapshot is missing. Merge them before serving, because
            # peers assume that a lease has ended if its origin is serving and doesn't have it.
            unmerged = [p for p in peers if self._has_unmerged_copy(p)]
            if unmerged:
                self._start_catalog_transfer(unmerged[0], now)
            else:
                self._change_rank(ReplicaRank.PROVISIONAL, ReadinessReason.FROM_DISK, now)
        elif any(p.rank is ReplicaRank.SAVED for p in peers):
            self.reason = ReadinessReason.WAITING_FOR_DISK
        elif self._membership.is_majority({self._membership.ordinal, *(p.ordinal for p in peers)}):
            self._change_rank(ReplicaRank.PROVISIONAL, ReadinessReason.NO_DATA_ANYWHERE, now)
        else:
            self.reason = ReadinessReason.NO_MAJORITY

    def _all_replicas_empty(self, peers: list[ReplicaPeer]) -> bool:
        linked = {self._membership.ordinal, *(p.ordinal for p in peers)}
        return linked >= self._membership.expected_replicas and all(
            p.rank is ReplicaRank.EMPTY for p in peers
        )

    def _try_to_become_ready(self, now: float) -> None:
        """Become ready once clients have had time to reconnect, or sooner by copying a ready peer."""
        if (
            self._catalog.overloads.count_available_seconds(self._ready_since, now)
            >= self._config.reconnect_time
        ):
            self._change_rank(ReplicaRank.READY, ReadinessReason.SETTLED, now)
            return
        for peer in self._get_linked_peers(now):
            # Even a provisional peer is useful, because it knows which leases in our snapshot have ended
            # since it started.
            useful = peer.rank is ReplicaRank.READY or (
                peer.rank is ReplicaRank.PROVISIONAL
                and self._restored_leases
                and self._has_unmerged_copy(peer)
            )
            if useful and peer.ordinal not in self._anti_entropy.pulls:
                self._start_catalog_transfer(peer, now)
                return

    def _restore_from_disk(self, now: float) -> None:
        """Load the snapshot into the catalog, skipping streams that were already copied from a peer."""
        streams, saved, self._saved = self._get_saved_streams(), self._saved, None
        self._saved_streams = None
        if saved is None:
            return
        # Never mix a peer's copy with the snapshot, because two records with the same version can differ.
        known = set(self._anti_entropy.streams)
        if self._own_leases_final:
            known.add(self._membership.ordinal)
        writes = [(origin, write) for origin, write in saved.writes if origin not in known]
        self._restore_own_leases(
            [write for origin, write in writes if origin == self._membership.ordinal], now
        )
        others = [(origin, write) for origin, write in writes if origin != self._membership.ordinal]
        self._catalog.restoration.restore_leases(others, (), now)
        self._anti_entropy.streams.update({o: s for o, s in streams.items() if o not in known})

    def _get_saved_streams(self) -> dict[int, ReplicationStream]:
        """Return the other replicas' streams from the snapshot, as long as it has not been applied."""
        if self._saved_streams is None and self._saved is not None:
            self._saved_streams = self._anti_entropy.make_saved_streams(
                self._saved.writes, self._saved.positions
            )
        return self._saved_streams or {}

    def _restore_own_leases(self, writes: list[LeaseWrite], now: float) -> None:
        writes = [write for write in writes if not self._has_ended_since_restore(write)]
        unknown = [write.id for write in writes if self._catalog.get_lease(write.id) is None]
        self._catalog.restoration.restore_leases(
            [(self._membership.ordinal, write) for write in writes], (), now
        )
        for id_ in unknown:
            lease = self._catalog.get_lease(id_)
            if lease is not None:
                self._restored_leases[id_] = lease.last_heartbeat
        self._catalog.superseded.remove_entries_of_moved_clients([write.id for write in writes], now)

    def _has_ended_since_restore(self, write: LeaseWrite) -> bool:
        """Return whether a lease was restored from an earlier copy and ended before this copy arrived."""
        ended = self._catalog.ended_leases.ended_term(write.id)
        return write.id in self._restored_leases and ended is not None and write.term <= ended

    def _change_rank(self, rank: ReplicaRank, reason: ReadinessReason, now: float) -> None:
        if not self.rank.serves:
            self._ready_since = now
            for peer in self._get_linked_peers(now):
                self._anti_entropy.check_caught_up(peer, now)
        self._anti_entropy.rank = rank
        self.reason = reason
        self._saved = self._saved_streams = None
        if rank is ReplicaRank.READY:
            self._restored_leases.clear()
        self._outbox.record_cluster_event(ClusterEvent.READY, self._membership.ordinal, rank)
        self._on_rank_change(now)

    # --- copying a peer's catalog ----------------------------------------------------------------------

    def _start_catalog_transfer(self, peer: ReplicaPeer, now: float) -> None:
        """Pull a peer's terminating and fenced pods, then its copy of our leases, and then other streams.

        The other streams are skipped if this replica is already serving or the peer is not. If this replica
        has a snapshot and the peer is only provisional, the peer's own stream is the only other stream
        pulled.
        """
        others = sorted(o for o in peer.positions if o != self._membership.ordinal)
        if self.rank.serves or not peer.rank.serves:
            others = []
        elif self.rank is ReplicaRank.SAVED and peer.rank is not ReplicaRank.READY:
            # A peer's own leases are newer than our snapshot of them, even if the peer is provisional.
            others = [peer.ordinal]
        origins = [PODS_ORIGIN, self._membership.ordinal, *others]
        self._transfer = _CatalogTransfer(peer.ordinal, peer.boot, peer.rank, origins)
        if not self.rank.serves:
            self.reason = ReadinessReason.PULLING
        self._own_leases_copy = _OwnLeasesCopy()
        self._anti_entropy.start_pull(peer.ordinal, PODS_ORIGIN, now)

    def _check_catalog_transfer(self, now: float) -> None:
        transfer = self._transfer
        if transfer is None:
            return
        lost = transfer.source not in self._anti_entropy.pulls
        if lost or self._membership.peers[transfer.source].boot != transfer.boot:
            if not transfer.rank.serves:
                # Treat the copy as merged, so that an unresponsive peer cannot block startup.
                self._merged_ranks[transfer.source] = transfer.rank
            self._transfer = self._own_leases_copy = None  # try again, perhaps with another peer
            if not self.rank.serves:
                self.reason = ReadinessReason.LISTENING
                self._listening_since = max(self._listening_since, now - self._config.bootstrap_wait / 2)

    def _continue_catalog_transfer(self, origin: int, source: int, now: float) -> None:
        transfer = self._transfer
        if transfer is None or transfer.source != source or origin != transfer.origins[0]:
            return
        if origin == self._membership.ordinal:
            self._finish_own_leases(transfer.rank, now)
        elif origin == source:
            # The peer has confirmed its leases in our snapshot, which were restored as orphans.
            self._catalog.orphans.mark_replica_back(origin, now)
        del transfer.origins[0]
        if transfer.origins:
            is_own = transfer.origins[0] == self._membership.ordinal
            self._anti_entropy.start_pull(
                source, transfer.origins[0], now, position=self._saved_position if is_own else None
            )
            return
        self._transfer = None
        if self.rank is not ReplicaRank.EMPTY and transfer.rank is not ReplicaRank.READY:
            self._merged_ranks[source] = transfer.rank
            return
        for stream in [s for s in self._anti_entropy.streams.values() if not s.boot]:
            if stream.origin not in self._membership.peers[source].positions:
                # This stream exists only in our snapshot. The other replicas have already hidden its leases.
                self._orphans.remove_orphans(stream, now)
        self._change_rank(transfer.rank, ReadinessReason.FROM_PEER, now)

    def _restore_own_leases_part(self, part: PullPart, now: float) -> None:
        """Restore our own leases one part at a time, so that a large set does not block the event loop."""
        if self._own_leases_copy is not None:
            left = map(self._apply_removals, self._own_leases_copy.add_own_leases_part(part))
            self._restore_own_leases([write for write in left if write is not None], now)

    def _finish_own_leases(self, rank: ReplicaRank, now: float) -> None:
        """End our own leases that have ended elsewhere or are missing from a ready peer's copy."""
        copy, self._own_leases_copy = self._own_leases_copy, None
        if copy is None:
            return
        self._end_stale_leases(
            [id_ for id_, term in copy.ended_elsewhere.items() if self._is_ended_by_term(id_, term)], now
        )
        if rank is not ReplicaRank.READY:
            return
        self._own_leases_final = True
        self._end_stale_leases([id_ for id_ in self._restored_leases if id_ not in copy.ids], now)
        self._restored_leases.clear()

    def _end_stale_leases(self, ids: list[LeaseId], now: float) -> None:
        """End the given leases, unless their clients have been active since the restart."""
        silent = [id_ for id_ in ids if self._is_silent_since_restore(id_)]
        if silent:
            self._catalog.restoration.end_overruled_leases(silent, now)
            self._outbox.record_cluster_event(
                ClusterEvent.DISK_OVERRULED, self._membership.ordinal, len(silent)
            )

    def _is_ended_by_term(self, id_: LeaseId, term: int) -> bool:
        lease = self._catalog.get_lease(id_)
        return lease is not None and lease.origin == self._membership.ordinal and lease.term <= term

    def _is_silent_since_restore(self, id_: LeaseId) -> bool:
        lease, seen = self._catalog.get_lease(id_), self._restored_leases.get(id_)
        return (
            lease is not None
            and seen is not None
            and lease.origin == self._membership.ordinal
            and lease.holder is None
            and lease.last_heartbeat <= seen
            and all(held.last_heartbeat <= seen for held in lease.entries.values())
        )

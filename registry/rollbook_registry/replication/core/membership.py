"""Tracks which replicas are alive, and assigns plain HTTP leases and health checks to them.

A peer is *heard* if a ping from it arrived within ``peer_timeout``. It is *linked* if it also hears this
replica. A replica that is not linked still counts as alive if a linked peer has a link to it. Liveness
extends over only one such hop. Otherwise, two replicas could keep a dead replica alive by echoing each
other's reports.

A lost peer is *known to be dead* if it announced its shutdown, or if its connection closed without a
WebSocket close frame, as happens when a process dies. Any other lost peer is *silent*. It may only be stalled
or partitioned, and it may still have clients.
"""

import math
from collections.abc import Iterable

import xxhash

from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_registry.replication.core.messages import (
    LoadReport,
    PeerPing,
    RefusalReason,
    ReplicaRank,
    StoreReport,
    StreamPosition,
)


class ReplicaPeer:
    """What this replica knows about a peer, mostly from the peer's pings.

    Attributes:
        boot: The peer's boot ID. Empty until its first ``Hello`` arrives.
        knows_our_boot: Whether the peer's last ping contained our boot ID.
        heard_peers: The replicas whose pings the peer receives.
        linked_peers: The subset of ``heard_peers`` that also receives the peer's pings.
        positions: The peer's position in each stream.
        pull_pods_at: When to pull the peer's terminating and fenced pods, or ``None`` if they match ours.
        left: Whether the peer has announced that it is shutting down.
        process_died: Whether the connection closed without a close frame, as it does when a process dies.
        mismatch_rounds: The number of consecutive comparisons in which the leases matched but the instance
            lists did not.
    """

    def __init__(self, ordinal: int) -> None:
        self.ordinal = ordinal
        self.connected = False
        self.process_died = False
        self.refusal: RefusalReason | None = None
        self.present = False
        self.reset_for_boot("")

    def reset_for_boot(self, boot: str) -> None:
        self.boot = boot
        self.last_ping_at = -math.inf
        self.heard_peers: frozenset[int] = frozenset()
        self.linked_peers: frozenset[int] = frozenset()
        self.positions: dict[int, StreamPosition] = {}
        self.rank = ReplicaRank.EMPTY
        self.knows_our_boot = False
        self.pods_digest = 0
        self.pull_pods_at: float | None = None
        self.left = False
        self.mismatch_rounds = 0
        self.rules_version = 1
        self.encryption_key: str | None = None
        self.store: StoreReport | None = None
        self.load: LoadReport | None = None

    def update_from_ping(self, ping: PeerPing, now: float) -> None:
        self.last_ping_at = now
        self.rank = ping.rank
        self.heard_peers = frozenset(ping.hears)
        self.linked_peers = frozenset(ping.links)
        self.positions = dict(ping.streams)
        self.pods_digest = ping.pods
        self.store = ping.store
        self.load = ping.load


class Membership:
    def __init__(self, *, ordinal: int, expected_replicas: frozenset[int], peer_timeout: float) -> None:
        self.ordinal = ordinal
        self.expected_replicas = expected_replicas | {ordinal}
        self.peer_timeout = peer_timeout
        self.peers: dict[int, ReplicaPeer] = {
            o: ReplicaPeer(o) for o in sorted(self.expected_replicas - {ordinal})
        }

    def get_or_add_peer(self, ordinal: int) -> ReplicaPeer:
        """Return a peer, adding it if needed. After a scale-up, unconfigured replicas can connect."""
        known = self.peers.get(ordinal)
        if known is None:
            known = self.peers[ordinal] = ReplicaPeer(ordinal)
        return known

    def hears_peer(self, ordinal: int, now: float) -> bool:
        peer = self.peers.get(ordinal)
        return peer is not None and not peer.left and now - peer.last_ping_at < self.peer_timeout

    def is_linked(self, ordinal: int, now: float) -> bool:
        """Return whether pings arrive in both directions."""
        return self.hears_peer(ordinal, now) and self.ordinal in self.peers[ordinal].heard_peers

    def linked_ordinals(self, now: float) -> list[int]:
        return [o for o in self.peers if self.is_linked(o, now)]

    def all_replicas_linked(self, now: float) -> bool:
        return all(self.is_linked(o, now) for o in self.expected_replicas if o != self.ordinal)

    def list_encryption_keys(self, now: float) -> list[str | None]:
        """Return the first key of each peer, or ``None`` for a configured peer that cannot be heard."""
        return [
            peer.encryption_key if self.hears_peer(o, now) else None
            for o, peer in self.peers.items()
            if o in self.expected_replicas or self.hears_peer(o, now)
        ]

    def peers_linked_to(self, ordinal: int, now: float) -> list[ReplicaPeer]:
        return [self.peers[o] for o in self.linked_ordinals(now) if ordinal in self.peers[o].linked_peers]

    def live_replicas(self, now: float) -> set[int]:
        """Return this replica, its linked peers, and the replicas that are linked to those peers."""
        alive = {self.ordinal}
        for ordinal in self.linked_ordinals(now):
            alive.add(ordinal)
            alive |= self.peers[ordinal].linked_peers
        return {o for o in alive if o == self.ordinal or not self.get_or_add_peer(o).left}

    def serving_replicas(self, now: float) -> set[int]:
        return {
            o
            for o in self.live_replicas(now)
            # We don't know the rank of a replica that is only reachable indirectly. Assume that it is
            # serving, as it usually is.
            if o == self.ordinal or self.get_or_add_peer(o).rank.serves or not self.hears_peer(o, now)
        }

    def is_majority(self, replicas: set[int]) -> bool:
        return 2 * len(replicas & self.expected_replicas) > len(self.expected_replicas)

    def count_unheard_replicas(self, now: float) -> int:
        """Count the replicas that have gone silent but may still be running and serving clients."""
        return sum(bool(peer.boot) for peer in self._missing_peers(now))

    def may_have_unheard_replicas(self, now: float) -> bool:
        """Return whether any replica is silent, including replicas that we have never heard from."""
        return bool(self._missing_peers(now))

    def _missing_peers(self, now: float) -> list[ReplicaPeer]:
        alive = self.live_replicas(now)
        return [p for p in self.peers.values() if p.ordinal not in alive and not (p.left or p.process_died)]

    def next_hop(self, ordinal: int, now: float) -> int | None:
        """Return the replica itself if it is linked, or else a peer that can relay messages to it."""
        if self.is_linked(ordinal, now):
            return ordinal
        return next((p.ordinal for p in self.peers_linked_to(ordinal, now)), None)


def choose_lease_owner(lease: LeaseId, replicas: Iterable[int]) -> int:
    """Choose an owner by rendezvous hashing, so that a membership change moves as few leases as possible."""
    key = lease.encode()
    return max(replicas, key=lambda ordinal: (xxhash.xxh64_intdigest(key, seed=ordinal), ordinal))


def choose_instance_checker(ref: EntryRef, replicas: Iterable[int]) -> int:
    return choose_lease_owner(LeaseId(f"checker/{ref.service_key}/{ref.key}"), replicas)

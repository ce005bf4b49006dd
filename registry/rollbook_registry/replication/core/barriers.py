"""Extends barriers across replicas, so that a drain waits for the subscribers of every replica.

A barrier request contains the sender's stream positions. A peer responds once it has reached those positions
and its own subscribers have acknowledged the changes. Lost replicas are skipped, because their subscribers
reconnect to another replica and receive current instance lists there.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable
from typing import Final

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.leases import PodRecord
from rollbook_registry.replication.core.anti_entropy import AntiEntropy
from rollbook_registry.replication.core.membership import Membership, ReplicaPeer
from rollbook_registry.replication.core.messages import BarrierReached, BarrierRequest
from rollbook_registry.replication.core.outbox import Outbox

type WaitForSubscribers = Callable[[Iterable[ServiceKey], Callable[[], None], float], Callable[[], int]]

PEER_BARRIER_TTL: Final = 60.0
"""Seconds to keep a peer's barrier. This equals the longest timeout that a client can request."""

MAX_BARRIERS_PER_PEER: Final = 1000
"""Requests beyond this limit are ignored, so those barriers time out."""

BARRIER_RETRY_INTERVAL: Final = 1.0


@dataclasses.dataclass(eq=False)
class _OwnBarrier:
    message: BarrierRequest
    waiting: set[int]
    on_acknowledged: Callable[[], None]
    requested_at: float


@dataclasses.dataclass(eq=False)
class _PeerBarrier:
    message: BarrierRequest
    received_at: float
    remove: Callable[[], int] | None = None
    reached: bool = False


class ReplicaBarriers:
    def __init__(
        self, membership: Membership, anti_entropy: AntiEntropy, *, outbox: Outbox, catalog: Catalog
    ) -> None:
        self._membership = membership
        self._anti_entropy = anti_entropy
        self._outbox = outbox
        self._catalog = catalog
        self._last_number = 0
        self._own_barriers: dict[int, _OwnBarrier] = {}
        self._peer_barriers: dict[int, dict[int, _PeerBarrier]] = {}
        # Subscribers acknowledge changes between protocol steps, so responses use the latest known time.
        self._checked_at = 0.0
        self.wait_for_subscribers: WaitForSubscribers = _without_subscribers

    # --- barriers started here ---------------------------------------------------------------------------

    def start_barrier(
        self,
        services: Iterable[ServiceKey],
        pods: list[PodRecord],
        on_acknowledged: Callable[[], None],
        now: float,
        max_proxy_delay: float = math.inf,
    ) -> Callable[[], int]:
        """Call ``on_acknowledged`` once the other replicas' subscribers have caught up with this replica.

        The callback may run before this method returns. ``pods`` lists terminating or fenced pods that the
        peers must apply first. The returned function removes the barrier and returns the number of replicas
        that have not responded.
        """
        self._last_number = n = self._last_number + 1
        streams = {s.origin: s.position for s in self._anti_entropy.available_streams() if s.complete}
        message = BarrierRequest(
            n=n, streams=streams, services=list(services), pods=pods, max_proxy_delay=max_proxy_delay
        )
        waiting = self._membership.serving_replicas(now) - {self._membership.ordinal}
        barrier = self._own_barriers[n] = _OwnBarrier(message, waiting, on_acknowledged, now)
        for ordinal in waiting:
            self._outbox.route_to(ordinal, message, now)
        self._finish_own_barrier(n, barrier)

        def remove() -> int:
            self._own_barriers.pop(n, None)
            return len(barrier.waiting)

        return remove

    def handle_barrier_reached(self, peer: ReplicaPeer, n: int) -> None:
        barrier = self._own_barriers.get(n)
        if barrier is not None:
            barrier.waiting.discard(peer.ordinal)
            self._finish_own_barrier(n, barrier)

    def _finish_own_barrier(self, n: int, barrier: _OwnBarrier) -> None:
        if not barrier.waiting and self._own_barriers.pop(n, None) is not None:
            barrier.on_acknowledged()

    # --- barriers started by peers -----------------------------------------------------------------------

    def handle_barrier_request(self, peer: ReplicaPeer, message: BarrierRequest, now: float) -> None:
        if message.pods:
            self._catalog.pod_removal.apply_pod_records(message.pods, now)
        barriers = self._peer_barriers.setdefault(peer.ordinal, {})
        barrier = barriers.get(message.n)
        if barrier is not None and barrier.message != message:
            # The peer has restarted and reuses its numbers. Without a direct link, no Hello announces this.
            self.forget_peer_barriers(peer.ordinal)
            self.handle_barrier_request(peer, message, now)
            return
        if barrier is None:
            if len(barriers) >= MAX_BARRIERS_PER_PEER:
                return
            barrier = barriers[message.n] = _PeerBarrier(message, now)
        elif barrier.reached:
            # The peer is retrying, so our first response must have been lost.
            self._outbox.route_to(peer.ordinal, BarrierReached(n=message.n), now)
        self.check_peer_barriers(now)

    def forget_peer_barriers(self, ordinal: int) -> None:
        for barrier in self._peer_barriers.pop(ordinal, {}).values():
            if barrier.remove is not None and not barrier.reached:
                barrier.remove()

    def check_peer_barriers(self, now: float) -> None:
        self._checked_at = now
        for ordinal, barriers in self._peer_barriers.items():
            for barrier in barriers.values():
                if (
                    barrier.remove is None
                    and not barrier.reached
                    and self._anti_entropy.has_positions(barrier.message.streams)
                ):
                    self._wait_for_own_subscribers(ordinal, barrier)

    def _wait_for_own_subscribers(self, ordinal: int, barrier: _PeerBarrier) -> None:
        def answer_peer() -> None:
            barrier.reached = True
            self._outbox.route_to(ordinal, BarrierReached(n=barrier.message.n), self._checked_at)

        remove = self.wait_for_subscribers(
            barrier.message.services, answer_peer, barrier.message.max_proxy_delay
        )
        if not barrier.reached:
            barrier.remove = remove

    def retry_barriers(self, now: float) -> None:
        """Resend unanswered requests, and drop barriers that have expired or belong to lost replicas."""
        serving = self._membership.serving_replicas(now) if self._own_barriers else set()
        for n, barrier in list(self._own_barriers.items()):
            barrier.waiting &= serving
            if barrier.waiting and now - barrier.requested_at >= BARRIER_RETRY_INTERVAL:
                barrier.requested_at = now
                for ordinal in barrier.waiting:
                    self._outbox.route_to(ordinal, barrier.message, now)
            self._finish_own_barrier(n, barrier)
        for ordinal, barriers in self._peer_barriers.items():
            lost = (
                not self._membership.hears_peer(ordinal, now)
                and self._membership.next_hop(ordinal, now) is None
            )
            for n, peer_barrier in list(barriers.items()):
                if lost or now - peer_barrier.received_at >= PEER_BARRIER_TTL:
                    del barriers[n]
                    if peer_barrier.remove is not None and not peer_barrier.reached:
                        peer_barrier.remove()
        self.check_peer_barriers(now)


def _without_subscribers(
    _: Iterable[ServiceKey], on_acknowledged: Callable[[], None], _delay: float
) -> Callable[[], int]:
    on_acknowledged()
    return lambda: 0

"""Decides when a replica hands clients over to the others, how many, and which.

Clients stay connected for as long as they can, so the replica that was restarted last would stay empty. A
replica cannot choose where a client goes. It can only ask the client to reconnect and see what happens, so it
works in *rounds*: it moves a batch, waits until that many clients have arrived anywhere, and looks again.
The replicas take turns, so that they do not mistake each other's arrivals for their own.

Two rules stop moves that achieve nothing. A client that keeps coming back is left alone, and the pause
between rounds grows while the emptier replicas gain nothing, for example because no client can reach them.

A stopping replica hands over all of its clients. During both rebalancing and a handover, a replica asks more
clients to move as the earlier clients arrive, so that it does not overload the other replicas. It also keeps
a minimum pace, because some clients never arrive.
"""

import math
import random
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from typing import Final

from rollbook.backoff import compute_backoff
from rollbook_registry.replication.core.messages import LoadReport
lazy from rollbook_registry.replication.core.membership import Membership

START_BELOW: Final = 1 / 2
STOP_AT: Final = 2 / 3
"""The least loaded replica's fraction of the average load. The gap between the two prevents flapping."""

MIN_SHARE: Final = 5
"""With fewer clients per replica, an uneven spread is mere chance and costs nothing."""

PATIENCE: Final = 30.0
"""Seconds to wait before rebalancing, so that a rolling restart can finish and the Service can update."""

BATCH_FRACTION: Final = 0.2
MAX_BATCH: Final = 750

MAX_IN_FLIGHT: Final = 40
"""The limit on clients that were asked to move but have not reconnected. The minimum pace overrides it."""

HANDOVER_TIME: Final = 150.0
"""Seconds within which every client is asked to move, even if no client reconnects.

This sets the minimum pace. The chart's termination grace period must be longer.
"""

STALL_TIME: Final = 10.0
MIN_PROGRESS: Final = 10
"""A handover has stalled if fewer than this many clients arrive within `STALL_TIME` seconds."""

MAX_RETURNS: Final = 3
"""A client of a Service with three replicas comes back this many times in a row in only 1 of 27 cases."""

FREE_ROUNDS: Final = 4
"""Rounds without progress before the pause starts to grow."""

MIN_PAUSE: Final = 2.0
MAX_PAUSE: Final = 6 * 3600.0


class ClientBalance:
    """One replica's decisions. ``own`` is always the load that this replica currently reports.

    A client's *name* is whatever stays the same when it reconnects. Several clients can share a name, and
    they count as having come back only if none of them has left.

    Attributes:
        is_moving: Whether a round is in progress.
    """

    def __init__(self, membership: Membership, rng: random.Random) -> None:
        self._membership = membership
        self._rng = rng
        self.is_moving = False
        self._replicas: set[int] = set()
        self._returns: Counter[Hashable] = Counter()
        self._clients_before: Counter[Hashable] = Counter()
        self._arrivals_before: dict[int, int] = {}
        self._counting_since = self._progress_at = 0.0
        self._arrivals_at_progress = 0
        self._forget_imbalance()

    def _forget_imbalance(self) -> None:
        self._next_round_at: float | None = None
        self._least_shortfall = math.inf
        self._fruitless_rounds = 0

    def list_loads(self, own: LoadReport, now: float) -> dict[int, LoadReport]:
        """Return the load of each replica that accepts clients, or nothing if no client may be moved.

        A moved client can land on any replica that lets it in, so a single unfit replica prevents all moves.
        """
        membership = self._membership
        if not own.accepts_clients or not own.is_fit or membership.may_have_unheard_replicas(now):
            return {}
        loads = {membership.ordinal: own}
        for ordinal in membership.live_replicas(now) - {membership.ordinal}:
            peer = membership.peers[ordinal]
            if peer.load is None or not membership.is_linked(ordinal, now):
                return {}
            if peer.load.is_handing_over:
                return {}
            if not peer.load.accepts_clients:
                continue
            if not peer.load.is_fit:
                return {}
            loads[ordinal] = peer.load
        return loads if membership.is_majority(set(loads)) else {}

    def plan_round(self, own: LoadReport, now: float) -> int:
        """Return the number of clients to move now. Call this regularly between rounds."""
        loads = self.list_loads(own, now)
        if loads.keys() != self._replicas:
            self._replicas = set(loads)
            self._forget_imbalance()
        if not loads:
            return 0

        # Step 1: Start only for a severe imbalance, but then continue until there is a margin.
        counts = [load.clients for load in loads.values()]
        share = sum(counts) / len(counts)
        limit = STOP_AT if self._least_shortfall < math.inf else START_BELOW
        if share < MIN_SHARE or min(counts) >= limit * share:
            self._forget_imbalance()
            return 0
        if self._next_round_at is None:
            self._next_round_at = now + PATIENCE + self._rng.uniform(0, MIN_PAUSE)
        if now < self._next_round_at and self._least_shortfall == math.inf:
            return 0

        # Step 2: Only a new minimum counts as progress, so that ordinary churn does not reset the backoff.
        shortfall = sum(max(0.0, STOP_AT - count / share) for count in counts)
        if shortfall < self._least_shortfall:
            self._least_shortfall, self._fruitless_rounds = shortfall, 0
            self._next_round_at = min(self._next_round_at, now + MIN_PAUSE)

        # Step 3: Wait for our turn, and never give away more than the surplus.
        if now < self._next_round_at or any(load.is_moving for load in loads.values()):
            return 0
        surplus = math.floor(own.clients - share)
        return max(0, min(surplus, math.ceil(own.clients * BATCH_FRACTION), MAX_BATCH))

    def start_round(self, names: Sequence[Hashable], *, own: LoadReport, now: float) -> list[int]:
        """Return the indexes of the clients that may be moved, with those that returned least often first."""
        self.is_moving = True
        self._clients_before = Counter(names)
        self.start_counting_arrivals(own, now)
        returns = [self._returns.get(name, 0) for name in names]
        candidates = [index for index, count in enumerate(returns) if count < MAX_RETURNS]
        self._rng.shuffle(candidates)
        return sorted(candidates, key=returns.__getitem__)

    def _list_arrivals(self, own: LoadReport) -> dict[int, int]:
        peers = {o: peer.load.arrivals for o, peer in self._membership.peers.items() if peer.load is not None}
        return peers | {self._membership.ordinal: own.arrivals}

    def start_counting_arrivals(self, own: LoadReport, now: float) -> None:
        self._arrivals_before, self._counting_since = self._list_arrivals(own), now
        self._arrivals_at_progress, self._progress_at = 0, now

    def count_arrivals(self, own: LoadReport) -> int:
        """Return the number of clients that have connected to any replica since the count started."""
        before = self._arrivals_before
        return sum(max(0, arrivals - before.get(o, 0)) for o, arrivals in self._list_arrivals(own).items())

    def count_allowed_moves(self, own: LoadReport, *, clients: int, now: float) -> int:
        """Return the total number of moves allowed since `start_counting_arrivals`, including past moves."""
        # Some clients never arrive, for example because they have exited, so there is also a minimum pace.
        scheduled = math.ceil(clients * (now - self._counting_since) / HANDOVER_TIME)
        return max(self.count_arrivals(own) + MAX_IN_FLIGHT, scheduled)

    def has_stalled(self, own: LoadReport, now: float) -> bool:
        """Return whether clients have stopped arriving, for example because they know no other replica."""
        arrivals = self.count_arrivals(own)
        if arrivals >= self._arrivals_at_progress + MIN_PROGRESS:
            self._arrivals_at_progress, self._progress_at = arrivals, now
        return now - self._progress_at >= STALL_TIME

    def has_accepting_peer(self, now: float) -> bool:
        loads = [self._membership.peers[ordinal].load for ordinal in self._membership.linked_ordinals(now)]
        return any(load is not None and load.accepts_clients for load in loads)

    def finish_round(self, moved: Iterable[Hashable], *, names: Iterable[Hashable], now: float) -> None:
        """Note which of the ``moved`` clients are among the ``names`` of the connected clients again."""
        present = Counter(names)
        for name in set(moved):
            has_returned = present[name] >= self._clients_before[name]
            self._returns[name] = self._returns[name] + 1 if has_returned else 0
        # Remembering only connected clients bounds the memory.
        self._returns = Counter({name: n for name, n in self._returns.items() if n and name in present})
        self._clients_before = Counter()
        self._fruitless_rounds += 1
        pause = compute_backoff(max(0, self._fruitless_rounds - FREE_ROUNDS), MIN_PAUSE, MAX_PAUSE)
        self._next_round_at = now + pause * self._rng.uniform(0.5, 1)
        self.is_moving = False

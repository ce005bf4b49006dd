"""Round-robin strategies, with and without weights.

Both strategies preserve their position when the instance list changes, so that frequent changes do not favor
the instances at the start of the list.
"""

import bisect
import heapq
import random
from typing import Final

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey


def _get_instance_key(instance: Instance) -> InstanceKey:
    return instance.key


class RoundRobin:
    """Picks instances in turn, ordered by key and ignoring weights.

    When the list changes, the rotation continues after the key that was picked last.

    Args:
        rng: Randomizes the starting point, so that callers that start at the same time do not all pick the
            same instance first.
    """

    ignores_weights: Final = True

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng
        self._seen_instances: tuple[Instance, ...] = ()
        self._ordered_instances: list[Instance] = []
        self._next_index = 0
        self._last_key: InstanceKey | None = None

    def pick(self, instances: tuple[Instance, ...], _: str = "") -> Instance | None:
        """Return the next instance."""
        if instances is not self._seen_instances:
            self._prepare_rotation(instances)
        if not instances:
            return None
        index = self._next_index
        self._next_index = (index + 1) % len(self._ordered_instances)
        return self._ordered_instances[index]

    def _prepare_rotation(self, instances: tuple[Instance, ...]) -> None:
        if self._ordered_instances:
            self._last_key = self._ordered_instances[self._next_index - 1].key
        self._seen_instances = instances
        self._ordered_instances = sorted(instances, key=_get_instance_key)
        count = len(self._ordered_instances)
        if self._last_key is not None:
            index = bisect.bisect(self._ordered_instances, self._last_key, key=_get_instance_key)
            self._next_index = index % (count or 1)
        else:
            self._next_index = self._rng.randrange(count) if self._rng and count else 0


class SmoothWeightedRoundRobin:
    """Weighted round robin with evenly interleaved picks. Weights 5, 1 and 1 produce a a a b a a c.

    While the list is unchanged, every instance stays within less than one pick of its exact share. An
    instance becomes a candidate as soon as picking it would put it less than one pick ahead of its share, and
    the candidate with the earliest deadline is picked. For a proof that this always meets the bound, see R.
    Tijdeman, "The chairman assignment problem" (Discrete Mathematics 32, 1980), and S. Baruah et al.,
    "Proportionate progress" (Algorithmica 15, 1996).

    When the list changes, the remaining instances carry over their surplus or deficit of picks. New instances
    start with neither.

    Args:
        rng: Randomizes the initial order, so that callers that start at the same time do not all pick the
            same instance first.
    """

    __slots__ = (
        "_has_equal_weights", "_ordered_instances", "_pick_count", "_ready", "_rng", "_seen_instances",
        "_surplus_picks", "_total_weight", "_waiting",
    )  # fmt: skip

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng
        self._seen_instances: tuple[Instance, ...] = ()
        self._ordered_instances: list[Instance] = []
        self._pick_count = 0
        self._total_weight = 0.0
        self._has_equal_weights = True
        # For each instance, its picks from this list plus the surplus carried over from earlier lists.
        self._surplus_picks: list[float] = []
        # Both heaps contain (time, index) pairs. `_ready` orders the candidates by deadline, and `_waiting`
        # orders the other instances by when they become candidates. Time is measured as the number of picks
        # divided by the total weight.
        self._ready: list[tuple[float, int]] = []
        self._waiting: list[tuple[float, int]] = []

    def pick(self, instances: tuple[Instance, ...], _: str = "") -> Instance | None:
        """Return the instance with the earliest deadline."""
        if instances is not self._seen_instances:
            self._prepare_weighted_schedule(instances)
        if not instances:
            return None
        picks = self._pick_count
        self._pick_count = picks + 1
        order = self._ordered_instances
        if self._has_equal_weights:
            return order[picks % len(order)]
        now = (picks + 1) / self._total_weight
        taken, ready, waiting = self._surplus_picks, self._ready, self._waiting
        # After the list changes, every instance may be ahead of its share, which leaves no candidates. In
        # that case, take the instance that would become a candidate next.
        while not ready or (waiting and waiting[0][0] < now):
            n = heapq.heappop(waiting)[1]
            heapq.heappush(ready, ((taken[n] + 1) / order[n].weight, n))
        n = heapq.heappop(ready)[1]
        taken[n] += 1
        # Divide instead of accumulating fractions, so that rounding errors cannot build up.
        heapq.heappush(waiting, (taken[n] / order[n].weight, n))
        return order[n]

    def _prepare_weighted_schedule(self, instances: tuple[Instance, ...]) -> None:
        surplus = self._compute_surplus_picks()
        order = list(instances)
        if surplus:
            order.sort(key=lambda i: surplus.get(i.key, 0.0))
        elif self._rng is not None:
            self._rng.shuffle(order)
        self._seen_instances = instances
        self._ordered_instances = order
        self._pick_count = 0
        self._total_weight = sum(i.weight for i in order)
        self._has_equal_weights = len({i.weight for i in order}) == 1
        self._surplus_picks = [surplus.get(i.key, 0.0) for i in order]
        self._ready = []
        self._waiting = []
        if not self._has_equal_weights:
            times = (s / i.weight for s, i in zip(self._surplus_picks, order, strict=True))
            self._waiting = [(time, n) for n, time in enumerate(times)]
            if order and not surplus and self._rng is not None:
                # Make the first pick a weighted random choice. Otherwise, callers that pick only once would
                # all use the heaviest instance. Whichever instance comes first, every instance still stays
                # within one pick of its share.
                (first,) = self._rng.choices(range(len(order)), [i.weight for i in order])
                self._ready.append(self._waiting.pop(first))
            heapq.heapify(self._waiting)

    def _compute_surplus_picks(self) -> dict[InstanceKey, float]:
        picks, order = self._pick_count, self._ordered_instances
        if not picks and not any(self._surplus_picks):
            return {}
        surplus = zip(order, self._surplus_picks, strict=True)
        if not self._has_equal_weights:
            share = picks / self._total_weight
            return {i.key: s - share * i.weight for i, s in surplus}
        rounds, more = divmod(picks, len(order))
        share = picks / len(order)
        return {i.key: s + rounds + (n < more) - share for n, (i, s) in enumerate(surplus)}

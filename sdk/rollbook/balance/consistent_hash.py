"""Consistent hashing with bounded loads.

Each instance owns many points on a hash ring, and their positions depend only on its key. A request goes to
the owner of the first point at or after the hash of the request's key. When an instance leaves, only its own
keys move (D. Karger et al., "Consistent Hashing and Random Trees", STOC 1997).

To keep a popular key from overloading an instance, the strategy skips any instance that is 25% above its fair
share of in-flight requests (V. Mirrokni, M. Thorup, M. Zadimoghaddam, "Consistent Hashing with Bounded
Loads", 2016).
"""

import bisect
import math
import random
from collections.abc import Collection
from typing import Final

import xxhash

from rollbook.balance.feedback import Feedback, InFlightRequests
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey

POINTS_PER_INSTANCE: Final = 64
"""Ring points for an instance of average weight. This keeps shares accurate to about one eighth."""

MAX_LOAD_FACTOR: Final = 1.25

_WEIGHT_SCALE_STEP: Final = 8.0
_WEIGHT_SCALE_BASE: Final = 0.375
"""Offset of the scaling steps, which keeps common weights (1, 2, 5, 10 and 100) away from step boundaries."""

_HASH_BITS: Final = 64


class ConsistentHash:
    """Picks the instance that owns a key or, if it is overloaded, the next instance on the ring.

    All callers with the same instance list map a key to the same instance. Requests without a key go to a
    random instance.
    """

    def __init__(self, feedback: Feedback, rng: random.Random) -> None:
        self._rng = rng
        self._in_flight = InFlightRequests(feedback)
        self._seen_instances: tuple[Instance, ...] = ()
        self._point_counts: dict[InstanceKey, int] = {}
        self._point_owners: dict[int, InstanceKey] = {}
        self._points: list[int] = []
        self._indexes: dict[InstanceKey, int] = {}
        self._total_weight = 0.0

    def pick(
        self, instances: tuple[Instance, ...], key: str = "", tried: Collection[InstanceKey] = ()
    ) -> Instance | None:
        """Return the instance that owns the key or, for a retry, the next untried instance on the ring."""
        if instances is not self._seen_instances:
            self._prepare_hash_ring(instances)
        if not instances:
            return None
        at = hash_to_ring(key) if key else self._rng.getrandbits(_HASH_BITS)
        points, owners, places, loads = self._points, self._point_owners, self._indexes, self._in_flight
        loads.update_counts()
        start = bisect.bisect_left(points, at) % len(points)
        first = places[owners[points[start]]]
        if not (loads.counts[first] or tried):
            return instances[first]
        # The limits add up to 125% of the total load, so at least one instance is always below its limit.
        share = MAX_LOAD_FACTOR * (loads.total + 1) / self._total_weight
        for n in range(start, start + len(points)):
            owner = owners[points[n % len(points)]]
            place = places[owner]
            if owner not in tried and loads.counts[place] < math.ceil(share * instances[place].weight):
                return instances[place]
        return None if tried else instances[first]

    pick_again = pick

    def _prepare_hash_ring(self, instances: tuple[Instance, ...]) -> None:
        self._seen_instances = instances
        self._indexes = {i.key: n for n, i in enumerate(instances)}
        self._total_weight = sum(i.weight for i in instances)
        self._in_flight.set_instances(instances)
        counts = count_ring_points(instances)
        if counts == self._point_counts:
            return
        owners, points = self._point_owners, self._points
        gone, new = [], []
        for key in self._point_counts.keys() | counts.keys():
            before, after = self._point_counts.get(key, 0), counts.get(key, 0)
            for n in range(after, before):
                point = hash_to_ring(f"{key}#{n}")
                if owners.pop(point, None) is not None:
                    gone.append(point)
            for n in range(before, after):
                point = hash_to_ring(f"{key}#{n}")
                owners[point] = key
                new.append(point)
        self._point_counts = counts
        few = len(gone) + len(new) <= len(points) // 100
        if few:
            # For small changes, updating the ring in place is cheaper than sorting it again.
            for point in gone:
                del points[bisect.bisect_left(points, point)]
            for point in new:
                bisect.insort(points, point)
        if not few or len(points) != len(owners):  # The lengths differ after a hash collision.
            self._points = sorted(owners)


def hash_to_ring(text: str) -> int:
    """Return the ring position of a string. All versions must agree on it, so never change the hash."""
    return xxhash.xxh3_64_intdigest(text.encode(errors="surrogatepass"))


def count_ring_points(instances: tuple[Instance, ...]) -> dict[InstanceKey, int]:
    """Return the number of ring points for each instance, in proportion to its weight.

    Weights are normalized by their average, rounded to a power of eight. This coarse scale rarely changes
    when the list does, so the remaining instances usually keep their points.
    """
    if not instances:
        return {}
    average = sum(i.weight for i in instances) / len(instances)
    scale = _WEIGHT_SCALE_STEP ** math.floor(math.log(average / _WEIGHT_SCALE_BASE, _WEIGHT_SCALE_STEP))
    return {i.key: max(1, round(POINTS_PER_INSTANCE * i.weight / scale)) for i in instances}

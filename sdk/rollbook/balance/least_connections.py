"""The least-connections strategy, which picks the instance with the fewest in-flight requests per weight.

Ties are broken in proportion to weight, using start-time fair queueing (P. Goyal et al., SIGCOMM 1996). This
keeps a caller that sends one request at a time from always picking the same instance. It also means that an
instance that has been busy for a long time does not make up for the turns that it missed.
"""

import heapq
import random

from rollbook.balance.feedback import Feedback, InFlightRequests
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey


class LeastConnections:
    """Picks the instance with the fewest in-flight requests relative to its weight.

    If no requests are reported to ``feedback``, the strategy behaves like weighted round robin.
    """

    def __init__(self, feedback: Feedback, rng: random.Random | None = None) -> None:
        self._rng = rng
        self._in_flight = InFlightRequests(feedback)
        self._seen_instances: tuple[Instance, ...] = ()
        self._ordered_instances: list[Instance] = []
        # Virtual time of the last pick. It never decreases.
        self._last_turn = 0.0
        # Virtual time of each instance's next turn, used to break ties.
        self._turns: list[float] = []
        self._versions: list[int] = []
        # A heap of (load, turn, index, version) tuples. Items with an outdated version are discarded lazily.
        self._heap: list[tuple[float, float, int, int]] = []

    def pick(self, instances: tuple[Instance, ...], _: str = "") -> Instance | None:
        """Return the least busy instance."""
        if instances is not self._seen_instances:
            self._prepare_least_connections(instances)
        if not instances:
            return None
        for place in self._in_flight.update_counts():
            self._push_heap_entry(place)
        heap, versions = self._heap, self._versions
        while heap[0][3] != versions[heap[0][2]]:
            heapq.heappop(heap)
        turn, place = heap[0][1:3]
        chosen = self._ordered_instances[place]
        self._last_turn = max(self._last_turn, turn)
        self._turns[place] = self._last_turn + 1 / chosen.weight
        self._push_heap_entry(place)
        if len(heap) > 4 * len(versions) + 64:
            self._rebuild_heap()
        return chosen

    def _push_heap_entry(self, index: int) -> None:
        self._versions[index] += 1
        heapq.heappush(self._heap, self._make_heap_entry(index))

    def _make_heap_entry(self, index: int) -> tuple[float, float, int, int]:
        load = self._in_flight.counts[index] / self._ordered_instances[index].weight
        return load, self._turns[index], index, self._versions[index]

    def _rebuild_heap(self) -> None:
        self._heap = [self._make_heap_entry(place) for place in range(len(self._ordered_instances))]
        heapq.heapify(self._heap)

    def _prepare_least_connections(self, instances: tuple[Instance, ...]) -> None:
        before: dict[InstanceKey, float] = {
            i.key: turn for i, turn in zip(self._ordered_instances, self._turns, strict=True)
        }
        self._seen_instances = instances
        self._ordered_instances = list(instances)
        if self._rng is not None and not before:
            self._rng.shuffle(self._ordered_instances)
        self._turns = [before.get(i.key, self._last_turn) for i in self._ordered_instances]
        self._versions = [0] * len(self._ordered_instances)
        self._in_flight.set_instances(self._ordered_instances)
        self._rebuild_heap()

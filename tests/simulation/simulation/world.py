"""Virtual time, the order of events, and the network between replicas and clients."""

import heapq
import random
from typing import Any

import xxhash


class InvariantViolation(Exception):  # noqa: N818  # a simulation outcome, not a programming error
    """An invariant was violated. The message contains its name and what was observed."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant


class World:
    """A scheduler with virtual time. All events share one heap, which makes runs deterministic."""

    def __init__(self, seed: int, *, trace: bool = False) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self._heap: list[tuple[float, int, Any, tuple]] = []
        self._count = 0
        self._hash = xxhash.xxh64()
        self._trace = trace
        self.events = 0

    def at(self, time: float, what, *args) -> None:
        """Schedule a call at the given virtual time."""
        self._count += 1
        heapq.heappush(self._heap, (max(time, self.now), self._count, what, args))

    def after(self, delay: float, what, *args) -> None:
        """Schedule a call ``delay`` seconds from now."""
        self.at(self.now + delay, what, *args)

    def run(self, until: float) -> None:
        """Process events up to the given virtual time."""
        heap = self._heap
        while heap and heap[0][0] <= until:
            self.now, _, what, args = heapq.heappop(heap)
            self.events += 1
            what(*args)
        self.now = until

    def note(self, *what) -> None:
        """Add an event to the trace, whose hash is the run's fingerprint."""
        line = f"{self.now:9.3f} " + " ".join(map(str, what))
        self._hash.update(line.encode())
        if self._trace:
            print(line)

    @property
    def fingerprint(self) -> str:
        """The hash of the trace."""
        return self._hash.hexdigest()


class VirtualNetwork:
    """A simulated network with partitions, delays, and message loss.

    Attributes:
        cut: The (sender, receiver) pairs whose messages are blocked.
        loss: The fraction of messages between replicas that are dropped.
        copies: The fraction of messages that are duplicated.
        disorder: Whether messages on a link can be reordered.
        slow: The maximum delay in seconds.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.cut: set[tuple[str, str]] = set()
        self.loss = 0.0
        self.copies = 0.0
        self.disorder = False
        self.slow = 0.005
        self._last: dict[tuple[str, str], float] = {}

    def can_reach(self, sender: str, receiver: str) -> bool:
        return (sender, receiver) not in self.cut

    def partition(self, one, other, *, both: bool = True) -> None:
        """Block messages from the first group to the second and, by default, in the reverse direction."""
        for a in one:
            for b in other:
                self.cut.add((a, b))
                if both:
                    self.cut.add((b, a))

    def heal(self) -> None:
        """Clear all network faults."""
        self.cut.clear()
        self.loss = self.copies = 0.0
        self.disorder = False
        self.slow = 0.005

    def send(self, sender: str, receiver: str, deliver, *args) -> None:
        """Schedule a delivery, unless the network loses it."""
        rng = self.world.rng
        if not self.can_reach(sender, receiver) or (self.loss and rng.random() < self.loss):
            return
        for _ in range(2 if self.copies and rng.random() < self.copies else 1):
            at = self.world.now + 0.0005 + rng.random() * self.slow
            if not self.disorder:
                at = max(at, self._last.get((sender, receiver), 0.0) + 1e-6)
                self._last[sender, receiver] = at
            self.world.at(at, deliver, *args)

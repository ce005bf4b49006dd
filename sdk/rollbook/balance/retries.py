"""Picks instances for retries, using a schedule that is separate from the strategy's.

Sharing one rotation would be harmful. With one healthy and one broken instance, each retry would use up the
healthy instance's turn, so every first attempt would go to the broken instance.
"""

import heapq
import random
from collections.abc import Collection

from rollbook.balance.strategies import Strategy
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey


class RetryPicker:
    """Distributes retries over the untried instances in proportion to their weights.

    After an instance is picked, its next turn is ``1 / weight`` later in virtual time. An instance that has
    been excluded for a long time does not make up for the turns that it missed. If the strategy defines
    ``pick_again``, that method takes precedence.
    """

    __slots__ = ("_last_due", "_rng", "_schedule", "_seen_instances", "_strategy", "_uses_weights")

    def __init__(self, strategy: Strategy, rng: random.Random | None = None) -> None:
        self._strategy = strategy
        self._uses_weights = not getattr(strategy, "ignores_weights", False)
        self._rng = rng
        self._seen_instances: tuple[Instance, ...] = ()
        self._last_due = 0.0
        # A heap of (time of next turn, instance index) pairs.
        self._schedule: list[tuple[float, int]] = []

    def pick_untried(
        self, instances: tuple[Instance, ...], key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        """Return an instance that is not in ``tried``, or ``None`` if all have been tried."""
        pick_again = getattr(self._strategy, "pick_again", None)
        chosen: Instance | None = pick_again(instances, key, tried) if pick_again else None
        return chosen or self._pick_next_due(instances, tried)

    def _pick_next_due(
        self, instances: tuple[Instance, ...], tried: Collection[InstanceKey]
    ) -> Instance | None:
        if instances is not self._seen_instances:
            self._prepare_retry_schedule(instances)
        due = self._schedule
        excluded = []
        while due and instances[due[0][1]].key in tried:
            excluded.append(heapq.heappop(due))
        chosen = None
        if due:
            at, place = due[0]
            chosen = instances[place]
            self._last_due = max(self._last_due, at)
            heapq.heapreplace(due, (max(at + self._turn_interval(chosen), self._last_due), place))
        for entry in excluded:
            heapq.heappush(due, entry)
        return chosen

    def _turn_interval(self, instance: Instance) -> float:
        return 1 / instance.weight if self._uses_weights else 1.0

    def _prepare_retry_schedule(self, instances: tuple[Instance, ...]) -> None:
        before = {self._seen_instances[place].key: at for at, place in self._schedule}
        self._seen_instances = instances
        self._schedule = []
        for place, instance in enumerate(instances):
            pause = self._turn_interval(instance)
            new = self._last_due + pause * (self._rng.random() if self._rng else 0.5)
            # Cap the wait at one interval, in case the turn was scheduled when the weight was much lower.
            self._schedule.append((min(before.get(instance.key, new), self._last_due + pause), place))
        heapq.heapify(self._schedule)

"""Randomized strategies: uniform, weighted, by response time, and the power of two choices.

These strategies do not depend on earlier picks, so independent callers never fall into lockstep. The
trade-off is that an instance can receive much more than its share over a small number of picks (M. Raab, A.
Steger, "Balls into Bins", 1998).
"""

import bisect
import itertools
import math
import random
from collections.abc import Callable, Collection
from typing import Final

from rollbook.balance.feedback import Feedback
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey

RESPONSE_TIME_REFRESH_SECONDS: Final = 1.0

MIN_RESPONSE_SECONDS: Final = 0.0001
"""Lower bound for response times, because differences below this value are noise."""


def draw_index(cumulative_weights: list[float], fraction: float) -> int:
    """Return the index whose weight interval contains the given fraction (0 <= fraction < 1) of the total."""
    # Limit the search, because rounding can make the product equal to the total weight.
    return bisect.bisect(
        cumulative_weights, fraction * cumulative_weights[-1], 0, len(cumulative_weights) - 1
    )


class Random:
    """Picks an instance uniformly at random."""

    ignores_weights: Final = True

    def __init__(self, rng: random.Random) -> None:
        self._random = rng.random

    def pick(self, instances: tuple[Instance, ...], _: str = "") -> Instance | None:
        """Return a random instance."""
        # random() is far enough below 1 that the product never rounds up to the length of the tuple.
        return instances[int(self._random() * len(instances))] if instances else None


class WeightedRandom:
    """Picks an instance with a probability proportional to its weight."""

    def __init__(self, rng: random.Random) -> None:
        self._random = rng.random
        self._seen_instances: tuple[Instance, ...] = ()
        self._cumulative_weights: list[float] = []

    def pick(self, instances: tuple[Instance, ...], _: str = "") -> Instance | None:
        """Return a random instance."""
        if instances is not self._seen_instances:
            self._seen_instances = instances
            self._cumulative_weights = list(itertools.accumulate(i.weight for i in instances))
        return instances[draw_index(self._cumulative_weights, self._random())] if instances else None


class ResponseTime:
    """Picks an instance with a probability proportional to its weight divided by its response time.

    An instance with no measurements is assumed to have the average response time. The idea comes from
    Ribbon's ``WeightedResponseTimeRule``.
    """

    def __init__(self, feedback: Feedback, rng: random.Random, clock: Callable[[], float]) -> None:
        self._feedback = feedback
        self._random = rng.random
        self._clock = clock
        self._seen_instances: tuple[Instance, ...] = ()
        self._cumulative_weights: list[float] = []
        self._next_refresh = -math.inf

    def pick(self, instances: tuple[Instance, ...], _: str = "") -> Instance | None:
        """Return a random instance."""
        now = self._clock()
        if instances is not self._seen_instances or now >= self._next_refresh:
            self._seen_instances = instances
            self._next_refresh = now + RESPONSE_TIME_REFRESH_SECONDS
            self._cumulative_weights = list(itertools.accumulate(self._compute_speed_weights()))
        return instances[draw_index(self._cumulative_weights, self._random())] if instances else None

    def pick_again(
        self, instances: tuple[Instance, ...], key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        """Draw an instance for a retry, or return ``None`` if that instance has already been tried."""
        chosen = self.pick(instances, key)
        return None if chosen is None or chosen.key in tried else chosen

    def _compute_speed_weights(self) -> list[float]:
        times = [self._feedback.response_time(i.key) for i in self._seen_instances]
        known = [time for time in times if time]
        average = sum(known) / len(known) if known else 1.0
        return [
            i.weight / max(time or average, MIN_RESPONSE_SECONDS)
            for i, time in zip(self._seen_instances, times, strict=True)
        ]


class PowerOfTwoChoices:
    """Draws two instances by weight, and picks the instance that is expected to respond sooner.

    Two choices are enough to keep the highest load close to the average (M. Mitzenmacher, "The Power of Two
    Choices in Randomized Load Balancing", 2001). The random draw also prevents callers with the same
    statistics from all picking the same instance.
    """

    def __init__(self, feedback: Feedback, rng: random.Random) -> None:
        self._cost = feedback.cost
        self._random = rng.random
        self._seen_instances: tuple[Instance, ...] = ()
        self._cumulative_weights: list[float] = []
        self._average_weight = 1.0

    def pick(self, instances: tuple[Instance, ...], _: str = "") -> Instance | None:
        """Return the cheaper of two randomly drawn instances."""
        if instances is not self._seen_instances:
            self._seen_instances = instances
            self._cumulative_weights = list(itertools.accumulate(i.weight for i in instances))
            self._average_weight = self._cumulative_weights[-1] / len(instances) if instances else 1.0
        if len(instances) < 2:  # noqa: PLR2004  # the strategy compares two instances
            return instances[0] if instances else None
        index = draw_index(self._cumulative_weights, self._random())
        first, other = instances[index], instances[self._draw_other_index(index)]
        average = self._average_weight
        if self._cost(other.key, other.weight / average) < self._cost(first.key, first.weight / average):
            return other
        return first

    def pick_again(
        self, instances: tuple[Instance, ...], key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        """Draw an instance for a retry, or return ``None`` if that instance has already been tried."""
        chosen = self.pick(instances, key)
        return None if chosen is None or chosen.key in tried else chosen

    def _draw_other_index(self, index: int) -> int:
        cumulative = self._cumulative_weights
        begin = cumulative[index - 1] if index else 0.0
        own = cumulative[index] - begin
        at = self._random() * (cumulative[-1] - own)
        found = bisect.bisect(cumulative, at if at < begin else at + own, 0, len(cumulative) - 1)
        # Rounding can produce the excluded index, in which case its neighbor is used.
        return found if found != index else index - 1

"""Applies a traffic split by first choosing a subset, and then letting a strategy pick within it.

Adjusted weights would not be enough, because some strategies ignore weights and others react to load.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Final

from rollbook.balance.consistent_hash import ConsistentHash, hash_to_ring
from rollbook.balance.random_choice import draw_index
from rollbook.balance.retries import RetryPicker
from rollbook.balance.strategies import STRATEGIES
from rollbook.balance.weights import Weighed
from rollbook.model.traffic_split import divide_traffic, list_percentages

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from rollbook.balance.strategies import Strategy, Surroundings
    from rollbook.model import Instance
    from rollbook.model.identifiers import InstanceKey
    from rollbook.model.traffic_split import Subset

_GOLDEN_RATIO: Final = (5**0.5 - 1) / 2
"""Steps of this size cover the unit interval evenly, so even a few picks closely follow the percentages."""


class SubsetStrategy:
    """Maps each request to a point between 0 and 1, where every subset owns an interval.

    The first two subsets lie at opposite ends, with the remainder between them. Either subset can therefore
    grow without moving the hash keys of the other.
    """

    def __init__(
        self, split: Sequence[Subset], make_strategy: Callable[[], Strategy], context: Surroundings
    ) -> None:
        self._split = split
        self._rng = context.rng
        self._layout: list[int] = [0, *range(len(split), 0, -1)]
        separated = [_separate(make_strategy(), context) for _ in self._layout]
        self._strategies = [strategy for strategy, _ in separated]
        self._uses_keys = separated[0][1]
        self._retries = [RetryPicker(strategy, context.rng) for strategy in self._strategies]
        self._configured_bounds = self._compute_bounds(list_percentages(split))
        self._point = context.rng.random()
        self._prepare_subsets(())

    def pick(self, instances: tuple[Instance, ...], key: str = "") -> Instance | None:
        """Return an instance of the subset that the request belongs to."""
        self._point = (self._point + _GOLDEN_RATIO) % 1
        n = self._choose_subset(instances, key, self._point)
        return self._strategies[n].pick(self._subsets[n].instances, key)

    def pick_again(
        self, instances: tuple[Instance, ...], key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        """Return an untried instance, moving on to other subsets if the chosen subset has none."""
        first = self._choose_subset(instances, key, self._rng.random())
        for n in sorted(self._layout, key=lambda n: (n != first, -self._subsets[n].share)):
            if chosen := self._retries[n].pick_untried(self._subsets[n].instances, key, tried):
                return chosen
        return None

    def _choose_subset(self, instances: tuple[Instance, ...], key: str, point: float) -> int:
        if instances is not self._seen_instances:
            self._prepare_subsets(instances)
        if key and self._uses_keys:
            # Try the configured percentages first, so that an outage moves only the keys of its own subset.
            # The prefixes make both points independent of the key's position on the hash ring.
            n = self._layout[draw_index(self._configured_bounds, hash_to_ring(f"subset/{key}") / 2**64)]
            if self._subsets[n].share:
                return n
            point = hash_to_ring(f"fallback/{key}") / 2**64
        return self._layout[draw_index(self._bounds, point)]

    def _prepare_subsets(self, instances: tuple[Instance, ...]) -> None:
        self._seen_instances = instances
        self._subsets = divide_traffic(self._split, instances)
        self._bounds = self._compute_bounds([subset.share for subset in self._subsets])

    def _compute_bounds(self, sizes: Sequence[float]) -> list[float]:
        return list(itertools.accumulate(sizes[n] for n in self._layout))


def _separate(strategy: Strategy, context: Surroundings) -> tuple[Strategy, bool]:
    """Return an equivalent strategy with its own state, and whether it may depend on hash keys.

    A caller can pass a single strategy object, but each subset needs its own rotation. Only the built-in
    classes can be recreated safely, so the subsets share an object of any other class.
    """
    if type(strategy) is Weighed:
        inner, uses_keys = _separate(strategy._strategy, context)  # noqa: SLF001
        return Weighed(inner, strategy._get_weight), uses_keys  # noqa: SLF001
    for make in STRATEGIES.values():
        if type(fresh := make(context)) is type(strategy):
            return fresh, isinstance(fresh, ConsistentHash)
    return strategy, True

"""Applies a traffic split by first choosing a subset, and then letting a strategy pick within it.

Adjusted weights would not be enough, because some strategies ignore weights and others react to load.
"""

import itertools
from collections.abc import Callable, Collection, Sequence
from typing import Final

from rollbook.balance.consistent_hash import ConsistentHash, hash_to_ring
from rollbook.balance.random_choice import draw_index
from rollbook.balance.retries import RetryPicker
from rollbook.balance.strategies import STRATEGIES, Strategy, Surroundings
from rollbook.balance.weights import Weighed
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook.model.traffic_split import Subset, divide_traffic, find_fallback, list_percentages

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
        if instances is not self._seen_instances:
            self._prepare_subsets(instances)
        if key and self._uses_keys:
            n = self._find_subset_of_key(key)
        else:
            n = self._layout[draw_index(self._bounds, self._point)]
        return self._strategies[n].pick(self._subsets[n].instances, key)

    def pick_again(
        self, instances: tuple[Instance, ...], key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        """Return an untried instance of the hash key's subset or of the fallback.

        Any other subset would exceed its percentage if it received the retries of failing instances.
        """
        if instances is not self._seen_instances:
            self._prepare_subsets(instances)
        preferred = self._find_subset_of_key(key) if key and self._uses_keys else self._fallback
        for n in dict.fromkeys((preferred, self._fallback)):
            if chosen := self._retries[n].pick_untried(self._subsets[n].instances, key, tried):
                return chosen
        return None

    def _find_subset_of_key(self, key: str) -> int:
        # Use the configured percentages, so that an outage moves only the keys of its own subset. The prefix
        # makes the point independent of the key's position on the hash ring.
        n = self._layout[draw_index(self._configured_bounds, hash_to_ring(f"subset/{key}") / 2**64)]
        return n if self._subsets[n].share else self._fallback

    def _prepare_subsets(self, instances: tuple[Instance, ...]) -> None:
        self._seen_instances = instances
        self._subsets = divide_traffic(self._split, instances)
        self._fallback = find_fallback(self._split, [bool(subset.instances) for subset in self._subsets])
        self._bounds = self._compute_bounds([subset.share for subset in self._subsets])

    def _compute_bounds(self, sizes: Sequence[float]) -> list[float]:
        return list(itertools.accumulate(sizes[n] for n in self._layout))


def admit_by_subset(
    split: Sequence[Subset],
    eligible: tuple[Instance, ...],
    admit: Callable[[tuple[Instance, ...]], tuple[Instance, ...]],
) -> tuple[Instance, ...]:
    """Return the instances that have a share and that `admit` does not eject.

    An ejection is only one caller's suspicion, so it must not send the stable version's traffic to a canary.
    The limits on ejections therefore apply to the fallback on its own, which always leaves it an instance.
    Every other subset can be ejected completely.
    """
    subsets = divide_traffic(split, eligible)
    fallback = subsets[find_fallback(split, [bool(subset.instances) for subset in subsets])].instances
    others = [i for each in subsets if each.share and each.instances is not fallback for i in each.instances]
    admitted = {i.key for i in admit((*fallback, *others))}
    return (*admit(fallback), *(i for i in others if i.key in admitted))


def list_retry_targets(
    split: Sequence[Subset], eligible: tuple[Instance, ...], tried: Collection[InstanceKey]
) -> tuple[Instance, ...]:
    """Return the instances of the fallback, and those of any subset that the request has already reached."""
    subsets = divide_traffic(split, eligible)
    fallback = find_fallback(split, [bool(subset.instances) for subset in subsets])
    return tuple(
        instance
        for n, subset in enumerate(subsets)
        if n == fallback or (subset.share and any(i.key in tried for i in subset.instances))
        for instance in subset.instances
    )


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

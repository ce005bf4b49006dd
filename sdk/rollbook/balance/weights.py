"""Client-side weight adjustments for slow start, zone preference and custom weight functions.

Each adjustment passes the strategy copies of the instances with modified weights. The caller always receives
the original instance.
"""

import math
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from rollbook.balance.retries import RetryPicker
from rollbook.balance.strategies import Strategy
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey

MIN_SLOW_START_SHARE: Final = 0.1
"""Fraction of its weight that a new instance starts with."""

SLOW_START_STEPS: Final = 20
"""Number of weight increases during slow start. Each step forces the strategy to rebuild its state."""


class Weighed:
    """Wraps a strategy so that it uses custom weights, which are computed once per instance list.

    ::

        Weighed(SmoothWeightedRoundRobin(), lambda i: i.weight * float(i.metadata["idle"]))

    Args:
        strategy: Strategy to wrap. It must take weights into account.
        weight: Function that returns an instance's weight. Instances with a weight of 0 or less are skipped,
            unless that would leave no instances.
    """

    def __init__(self, strategy: Strategy, weight: Callable[[Instance], float]) -> None:
        self._strategy = strategy
        self._get_weight = weight
        self._retry_picker = RetryPicker(strategy)
        self._seen_instances: tuple[Instance, ...] = ()
        self._weighted_instances: tuple[Instance, ...] = ()
        self._original_instances: dict[InstanceKey, Instance] = {}

    def pick(self, instances: tuple[Instance, ...], key: str = "") -> Instance | None:
        """Pick an instance with the wrapped strategy, using the custom weights."""
        if instances is not self._seen_instances:
            self._apply_custom_weights(instances)
        chosen = self._strategy.pick(self._weighted_instances, key)
        return None if chosen is None else self._original_instances[chosen.key]

    def pick_again(
        self, instances: tuple[Instance, ...], key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        """Pick an instance for a retry, using the custom weights."""
        if instances is not self._seen_instances:
            self._apply_custom_weights(instances)
        chosen = self._retry_picker.pick_untried(self._weighted_instances, key, tried)
        return None if chosen is None else self._original_instances[chosen.key]

    def _apply_custom_weights(self, instances: tuple[Instance, ...]) -> None:
        self._seen_instances = instances
        self._weighted_instances = replace_weights(instances, [self._get_weight(i) for i in instances])
        self._original_instances = {i.key: i for i in instances}


class SlowStart:
    """Gradually raises the weight of a new instance from 10% to 100%, like Envoy's slow start mode.

    Slow start does not apply if all instances are new, as they are in the first list. An instance that
    becomes eligible again after an interruption is treated as new.

    Args:
        seconds: Time until an instance reaches its full weight. 0 disables slow start.
    """

    __slots__ = ("_known_keys", "_started_at", "seconds")

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._known_keys: frozenset[InstanceKey] = frozenset()
        self._started_at: dict[InstanceKey, float] = {}

    def update_instances(self, instances: Sequence[Instance], now: float) -> None:
        """Begin slow start for the instances that were not in the previous list."""
        if not self.seconds:
            return
        keys = frozenset(i.key for i in instances)
        new = keys - self._known_keys
        self._started_at = {key: since for key, since in self._started_at.items() if key in keys}
        if new != keys:
            self._started_at.update(dict.fromkeys(new, now))
        self._known_keys = keys

    def compute_slow_start_factors(self, now: float) -> dict[InstanceKey, float]:
        """Return the weight multipliers for the instances that are still in slow start."""
        self._started_at = {k: since for k, since in self._started_at.items() if now - since < self.seconds}
        return {
            key: max(MIN_SLOW_START_SHARE, (now - since) / self.seconds)
            for key, since in self._started_at.items()
        }

    def next_factor_change(self, now: float) -> float:
        """Return when the multipliers should be recomputed, or infinity if no instance is in slow start."""
        return now + self.seconds / SLOW_START_STEPS if self._started_at else math.inf


def compute_local_share(
    eligible_instances: Sequence[Instance],
    all_instances: Sequence[Instance],
    zone: str,
    sufficient_share: float,
) -> float:
    """Return the fraction of requests, from 0 to 1, that should stay in the caller's zone.

    All requests stay local if at least ``sufficient_share`` of the zone's weight is eligible. Below that
    level, traffic spills over to other zones proportionally, as it does with Envoy's priority levels.
    """
    total = sum(i.weight for i in all_instances if i.is_in_zone(zone) and i.enabled)
    local = sum(i.weight for i in eligible_instances if i.is_in_zone(zone))
    if not local:
        return 0.0
    if all(i.is_in_zone(zone) for i in eligible_instances):
        return 1.0
    return min(1.0, local / (total * sufficient_share))


def compute_zone_factors(
    eligible_instances: Sequence[Instance], zone: str, local_share: float
) -> tuple[float, float]:
    """Return the weight multipliers for local and remote instances that achieve ``local_share``."""
    if local_share in {0.0, 1.0}:
        return local_share, 1.0 - local_share
    local = sum(i.weight for i in eligible_instances if i.is_in_zone(zone))
    total = sum(i.weight for i in eligible_instances)
    return local_share * total / local, (1.0 - local_share) * total / (total - local)


def replace_weights(instances: tuple[Instance, ...], weights: list[float]) -> tuple[Instance, ...]:
    """Return copies of the instances with new weights, omitting any whose weight is not positive.

    If no instances would remain, return the original instances instead.
    """
    found = [
        msgspec.structs.replace(instance, weight=weight)
        for instance, weight in zip(instances, weights, strict=True)
        if weight > 0
    ]
    return tuple(found) if found else instances

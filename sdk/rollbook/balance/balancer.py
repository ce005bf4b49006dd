"""Combines outlier ejection, zone preference and slow start with a load balancing strategy.

The balancer removes ejected instances and expresses zone preference and slow start as adjusted weights, so
strategies need no special support for these features. It caches the adjusted list until the instances change,
an ejection starts or ends, or slow start reaches its next step.
"""

import functools
import logging
import math
from collections.abc import Collection
from typing import Final

from rollbook.balance.random_choice import WeightedRandom
from rollbook.balance.retries import RetryPicker
from rollbook.balance.strategies import DEFAULT_STRATEGY, Strategy, Surroundings, strategy
from rollbook.balance.subsets import SubsetStrategy, admit_by_subset, list_retry_targets
from rollbook.balance.weights import (
    SlowStart,
    compute_local_share,
    compute_zone_factors,
    replace_weights,
)
from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing
from rollbook.model.identifiers import InstanceKey
from rollbook.model.traffic_split import Subset, divide_instances

log = logging.getLogger("rollbook.balance")

ZONE_RETRY_SECONDS: Final = 1.0
"""Interval between checks for the caller's zone while the zone is still unknown."""

MAX_SILENT_SKIPPED: Final = 3
"""Maximum number of alternatives to consider when the chosen instance appears to be hung."""


class Balancer:
    """Picks instances from a service's instance list, or from a filtered subset of it.

    Args:
        context: The dependencies that are passed to the strategy.
        settings: The caller's settings, which take precedence over the service settings.
        defaults: Settings that apply when neither the caller nor the service specifies a value.
        strategy: Custom strategy object, which takes precedence over any strategy selected by name.

    Raises:
        Problem: 400 ``bad_value`` if the strategy name is unknown.
    """

    # Slots save memory, which matters because a client can subscribe to thousands of services.
    __slots__ = (
        "_caller_balancing", "_clock", "_custom_strategy", "_default_balancing", "_feedback",
        "_next_refresh", "_original_instances", "_outliers", "_outliers_version", "_policy", "_retries",
        "_seen_instances", "_service_balancing", "_slow_start", "_strategy", "_surroundings",
        "_weighted_instances",
    )  # fmt: skip

    def __init__(
        self,
        context: Surroundings,
        settings: Balancing | None = None,
        *,
        defaults: Balancing | None = None,
        strategy: Strategy | None = None,
    ) -> None:
        settings = settings or DEFAULT_BALANCING
        defaults = defaults or DEFAULT_BALANCING
        self._surroundings = context
        self._caller_balancing = settings
        self._default_balancing = defaults
        self._custom_strategy = strategy
        self._clock = context.clock
        self._feedback = context.feedback
        self._outliers = context.feedback.outliers
        self._service_balancing = DEFAULT_BALANCING
        self._policy = settings.over(defaults)
        self._strategy = self._create_strategy(self._policy.strategy)
        self._retries: RetryPicker | None = None
        self._slow_start = SlowStart(self._policy.slow_start or 0.0)
        self._seen_instances: tuple[Instance, ...] | None = None
        self._weighted_instances: tuple[Instance, ...] = ()
        self._original_instances: dict[InstanceKey, Instance] = {}
        self._outliers_version = 0
        self._next_refresh = math.inf

    @property
    def split(self) -> tuple[Subset, ...]:
        """The traffic split that is in effect, which is empty if there is none."""
        return self._policy.split or ()

    def apply_service_settings(self, balancing: Balancing) -> None:
        """Apply the service's settings. The strategy and slow start are reset only if they have changed."""
        if balancing is self._service_balancing:
            return
        self._service_balancing = balancing
        before = self._policy
        self._policy = now = self._caller_balancing.over(balancing).over(self._default_balancing)
        if (now.strategy, now.split) != (before.strategy, before.split):
            self._strategy = self._create_strategy_or_default(now.strategy)
            self._retries = None
        if now.slow_start != before.slow_start:
            self._slow_start = SlowStart(now.slow_start or 0.0)
        self._seen_instances = None

    def pick(
        self,
        fit: tuple[Instance, ...],
        listed: tuple[Instance, ...],
        key: str = "",
        *,
        tried: Collection[InstanceKey] = (),
    ) -> Instance | None:
        """Pick an instance for a request, or return ``None`` if no instance is available.

        Args:
            fit: The eligible instances (see :func:`rollbook.balance.eligible`). Pass the same tuple until the
                list changes.
            listed: All instances, including those that are not eligible.
            key: Hash key of the request. See :class:`rollbook.balance.Strategy`.
            tried: Keys of instances to exclude because the request has already failed on them. Retries do not
                affect how first attempts are distributed.
        """
        outliers = self._outliers
        if (
            fit is not self._seen_instances
            or (outliers is not None and outliers.version != self._outliers_version)
            or (self._next_refresh != math.inf and self._clock() >= self._next_refresh)
        ):
            self._refresh_weights(fit, listed)
        chosen = (
            self._pick_for_retry(fit, key, tried)
            if tried
            else self._strategy.pick(self._weighted_instances, key)
        )
        if chosen is None:
            return None
        if self._feedback.waiting and self._feedback.silent(chosen.key):
            chosen = self._replace_silent(chosen, key, tried)
        if outliers:
            outliers.picked(chosen.key, self._clock())
        return self._original_instances.get(chosen.key, chosen) if self._original_instances else chosen

    def _pick_for_retry(
        self, fit: tuple[Instance, ...], key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        chosen = self._pick_untried(key, tried)
        if chosen is not None:
            return chosen
        # As a last resort, try an ejected instance instead of failing the request.
        if self.split:
            fit = list_retry_targets(self.split, fit, tried)
        return WeightedRandom(self._surroundings.rng).pick(tuple([i for i in fit if i.key not in tried]))

    def _pick_untried(self, key: str, tried: Collection[InstanceKey]) -> Instance | None:
        if isinstance(self._strategy, SubsetStrategy):
            return self._strategy.pick_again(self._weighted_instances, key, tried)
        if self._retries is None:
            self._retries = RetryPicker(self._strategy, self._surroundings.rng)
        return self._retries.pick_untried(self._weighted_instances, key, tried)

    def _replace_silent(self, chosen: Instance, key: str, tried: Collection[InstanceKey]) -> Instance:
        avoided = {*tried, chosen.key}
        for _ in range(MAX_SILENT_SKIPPED):
            other = self._pick_untried(key, avoided)
            if other is None:
                break
            if not self._feedback.silent(other.key):
                return other
            avoided.add(other.key)
        return chosen

    def _refresh_weights(self, fit: tuple[Instance, ...], listed: tuple[Instance, ...]) -> None:
        now = self._clock()
        if fit is not self._seen_instances:
            self._slow_start.update_instances(fit, now)
        self._seen_instances = fit
        self._next_refresh = math.inf
        ready = fit
        if (outliers := self._outliers) is not None:
            self._outliers_version = outliers.version
            self._next_refresh = outliers.next_change(now)
            admit = functools.partial(outliers.admitted, now=now)
            ready = admit_by_subset(self.split, fit, admit) if self.split else admit(fit)
        self._original_instances = {}
        factors = self._compute_weight_factors(ready, listed, now)
        if factors:
            self._original_instances = {i.key: i for i in ready}
            ready = replace_weights(ready, [i.weight * factors.get(i.key, 1.0) for i in ready])
        self._weighted_instances = ready

    def _compute_weight_factors(
        self, ready: tuple[Instance, ...], listed: tuple[Instance, ...], now: float
    ) -> dict[InstanceKey, float]:
        factors = self._slow_start.compute_slow_start_factors(now)
        if factors:
            self._next_refresh = min(self._next_refresh, self._slow_start.next_factor_change(now))
        sufficient_share = self._policy.prefer_zone
        zone = self._surroundings.zone() if sufficient_share else ""
        if zone is None:
            self._next_refresh = min(self._next_refresh, now + ZONE_RETRY_SECONDS)
        if sufficient_share and zone:
            for members, all_members in zip(
                divide_instances(self.split, ready), divide_instances(self.split, listed), strict=True
            ):
                local_share = compute_local_share(members, all_members, zone, sufficient_share)
                local, remote = compute_zone_factors(members, zone, local_share)
                for i in members:
                    factors[i.key] = factors.get(i.key, 1.0) * (local if i.is_in_zone(zone) else remote)
        return factors

    def _create_strategy(self, name: str | None) -> Strategy:
        def create() -> Strategy:
            return self._custom_strategy or strategy(name or DEFAULT_STRATEGY, self._surroundings)

        return SubsetStrategy(self.split, create, self._surroundings) if self.split else create()

    def _create_strategy_or_default(self, name: str | None) -> Strategy:
        try:
            return self._create_strategy(name)
        except Problem as problem:
            default = self._caller_balancing.over(self._default_balancing).strategy or DEFAULT_STRATEGY
            log.warning(
                "the strategy in the service settings is unavailable; using %s instead: %s", default, problem
            )
            return self._create_strategy(default)

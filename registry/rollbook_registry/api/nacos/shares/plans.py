"""Computes the factors for one version of a service."""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.model.identifiers import NO_PORT
from rollbook.model.traffic_split import divide_traffic
from rollbook_common.api.caller_shares import ShareReason
from rollbook_common.nacos.split_weights import is_dubbo_provider, read_dubbo_weight
from rollbook_registry.api.nacos.shares.repeated_entries import compute_max_entries
from rollbook_registry.api.nacos.shares.slow_start import compute_slow_start, find_ready_time
from rollbook_registry.api.nacos.shares.zone_factors import ZonePreference, ZoneSupply, choose_zone_factors
from rollbook_registry.naming.model.overrides import instance_ref

if TYPE_CHECKING:
    from rollbook.model import Instance
    from rollbook.model.identifiers import InstanceKey
    from rollbook_registry.naming.catalog import Catalog
    from rollbook_registry.naming.model.pod_placements import Placement
    from rollbook_registry.naming.model.services import Service

MAX_REMEMBERED_PODS: Final = 50_000


class Audience(NamedTuple):
    """What distinguishes one caller's list. Callers with the same audience share the encoded list.

    Attributes:
        is_provider: Whether the caller's workload provides the service. Such a caller usually wants to know
            its peers, so factors never repeat its entries.
    """

    zone: str = ""
    factor: int = 1
    is_provider: bool = False


DEFAULT_AUDIENCE: Final = Audience()


class SharePlan:
    """The factors of one version of a service.

    Some clients discard a list whose version they have seen, so a list must never change within a version.
    The plan therefore remembers each of its decisions, even if the time or the calling pods have changed
    since. `is_outdated` shows when the service needs a new version instead.

    Args:
        shown: The instances in a list without a cluster filter.

    Attributes:
        usual_weight: The mean weight of the instances without a weight override.
        overrides: The factor of each instance with a weight override, relative to ``usual_weight``. The other
            instances have no factor, so that their registered weights keep the effect that they had.
    """

    def __init__(
        self, catalog: Catalog, service: Service, shown: list[Instance], wall: float, *, protected: bool
    ) -> None:
        self.version = service.version
        self.balancing = catalog.durable_records.subscriber_settings(service.key).balancing
        self.is_dubbo = any(is_dubbo_provider(each.metadata) for each in shown)
        self._placements = catalog.groups.nacos_pods.placements
        self._pods: dict[str, Placement | None] = {}
        self._preferences: dict[tuple[str, bool], ZonePreference] = {}
        self._supplies: dict[bool, tuple[dict[str, ZoneSupply], float]] = {}
        pods = filter(None, (catalog.groups.nacos_pods.find_pod_at(each.ip) for each in shown))
        self._providers = {found.workload for pod in pods if (found := self._placements.by_pod.get(pod.uid))}

        candidates = [each for each in shown if each.port != NO_PORT and (each.healthy or protected)]
        self.usual_weight, self.overrides = _find_override_factors(catalog, service, candidates)
        serving = [each for each in candidates if each.weight]
        subsets = [
            each.instances for each in divide_traffic(self.balancing.split or (), serving) if each.share
        ]
        self._serving = [each for subset in subsets for each in subset]

        self.slow_start: dict[InstanceKey, float] = {}
        self.next_step_at = math.inf
        if self.balancing.slow_start and not self.is_dubbo:  # Dubbo has its own warm-up.
            for subset in subsets:
                ready_times = {each.key: find_ready_time(catalog.groups, each) for each in subset}
                factors, next_step_at = compute_slow_start(ready_times, self.balancing.slow_start, wall)
                self.slow_start |= factors
                self.next_step_at = min(self.next_step_at, next_step_at)

        self._obstacle: ShareReason | None = None
        if protected:
            self._obstacle = ShareReason.PROTECTED
        elif len(subsets) > 1:
            self._obstacle = ShareReason.SPLIT
        elif self.balancing.strategy == "consistent-hash":
            self._obstacle = ShareReason.HASHING

    def find_placement(self, uid: str) -> Placement | None:
        if uid not in self._pods:
            self._pods[uid] = self._placements.by_pod.get(uid)
        return self._pods[uid]

    def find_audience(self, placement: Placement | None, *, is_spring: bool) -> Audience:
        if placement is None:
            return DEFAULT_AUDIENCE
        if placement.workload in self._providers:
            return Audience(is_provider=True)
        factor = self.find_preference(placement.workload, is_spring=is_spring).factors.get(placement.zone, 1)
        return Audience(placement.zone, factor) if factor > 1 else DEFAULT_AUDIENCE

    def find_preference(self, workload: str, *, is_spring: bool) -> ZonePreference:
        if self._obstacle or not self.balancing.prefer_zone:
            return ZonePreference(reason=self._obstacle)
        if (workload, is_spring) not in self._preferences:
            if is_spring not in self._supplies:
                self._supplies[is_spring] = self._measure_supply(is_spring=is_spring)
            supply, max_entries = self._supplies[is_spring]
            callers = self._placements.ready_pods.get(workload, Counter())
            self._preferences[workload, is_spring] = choose_zone_factors(supply, callers, max_entries)
        return self._preferences[workload, is_spring]

    def _measure_supply(self, *, is_spring: bool) -> tuple[dict[str, ZoneSupply], float]:
        """Return what each zone offers to one kind of caller, and the longest list that it can receive."""
        factors = self.compute_factors(DEFAULT_AUDIENCE, is_spring=is_spring)
        repeats_entries = is_spring and not self.is_dubbo
        capacities: defaultdict[str, list[float]] = defaultdict(list)
        pods: defaultdict[str, set[str]] = defaultdict(set)
        for each in self._serving:
            if self.is_dubbo:
                weight = read_dubbo_weight(each) if is_dubbo_provider(each.metadata) else 0.0
            else:
                # Spring follows registered weights only during a split.
                weight = 1.0 if is_spring and not self.balancing.split else each.weight
            if weight:
                capacities[each.zone].append(weight * factors.get(each.key, 1.0))
                pods[each.zone].add(each.owner or each.ip)
        # The order of the instances differs between replicas, and `fsum` does not depend on it.
        supply = {z: ZoneSupply(len(pods[z]), len(each), math.fsum(each)) for z, each in capacities.items()}
        max_entries = compute_max_entries(self._serving) if repeats_entries and supply else math.inf
        return dict(sorted(supply.items())), max_entries

    def compute_factors(self, audience: Audience, *, is_spring: bool) -> dict[InstanceKey, float]:
        """Return the factor of each instance that has one."""
        factors: dict[InstanceKey, float] = {}
        if self.is_dubbo:
            factors = dict(self.overrides)
        elif is_spring and not audience.is_provider:
            # An override is already part of the weights that Spring follows during a split.
            factors = {} if self.balancing.split else dict(self.overrides)
            for key, factor in self.slow_start.items():
                factors[key] = factors.get(key, 1.0) * factor
        for each in self._serving if audience.factor > 1 else ():
            if each.zone == audience.zone:
                factors[each.key] = factors.get(each.key, 1.0) * audience.factor
        return factors

    def is_outdated(self, fresh: SharePlan) -> bool:
        """Return whether a new plan for the same version would give any caller another list."""
        if (self.slow_start, self._providers) != (fresh.slow_start, fresh._providers):
            return True
        for uid, known in list(self._pods.items()):
            current = self._placements.by_pod.get(uid)
            if known is not None and current is None:
                del self._pods[uid]  # The pod is gone.
            elif current is not None and current != known:
                return True
        return len(self._pods) > MAX_REMEMBERED_PODS or any(
            fresh.find_preference(workload, is_spring=is_spring).factors != known.factors
            for (workload, is_spring), known in self._preferences.items()
        )


def _find_override_factors(
    catalog: Catalog, service: Service, instances: list[Instance]
) -> tuple[float, dict[InstanceKey, float]]:
    """Return the usual weight and the factors. If all instances would have the same factor, there is none."""
    stored_weights = catalog.durable_records.override_weights.get(service.key, ())
    weights, others = {}, []
    for each in instances:
        override = each.weight in stored_weights and catalog.find_override(instance_ref(service.key, each))
        if override and override.weight is not None:
            weights[each.key] = each.weight
        elif each.weight:
            others.append(each.weight)
    usual = statistics.fmean(others) if others else max(weights.values(), default=0.0)
    return usual, {key: weight / usual for key, weight in weights.items() if weight != usual}

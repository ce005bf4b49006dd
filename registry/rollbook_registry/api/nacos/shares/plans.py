"""Computes the factors that scale each instance's share of traffic, for one version of a service."""

import math
from collections import Counter, defaultdict
from collections.abc import Container, Hashable
from typing import Final, NamedTuple

from rollbook.model import Instance
from rollbook.model.identifiers import NO_PORT, InstanceKey
from rollbook.model.traffic_split import divide_traffic
from rollbook_common.api.caller_shares import SHARE_TOLERANCE, InexactShare, ShareReason
from rollbook_common.nacos.split_weights import (
    is_dubbo_provider,
    is_spring_instance,
    read_dubbo_weight,
    read_spring_weight,
)
from rollbook_registry.api.nacos.client_kinds import CallerKind
from rollbook_registry.api.nacos.shares.repeated_entries import compute_max_entries
from rollbook_registry.api.nacos.shares.slow_start import Arrivals, compute_slow_start
from rollbook_registry.api.nacos.shares.zone_factors import ZonePreference, ZoneSupply, choose_zone_factors
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.merge import group_key, merge_entries
from rollbook_registry.naming.model.overrides import instance_ref
from rollbook_registry.naming.model.pod_placements import Placement
from rollbook_registry.naming.model.services import Service

MAX_REMEMBERED_PODS: Final = 50_000


class Audience(NamedTuple):
    """The properties of a caller that determine its list. Callers with equal audiences share an encoded list.

    Attributes:
        zone: The zone that the caller prefers, if any.
        factor: The multiplier for the instances in that zone.
        is_provider: Whether the caller's workload provides the service. Such a caller usually subscribes to
            discover its peers, so factors never cause repeated entries in its list.
    """

    zone: str = ""
    factor: int = 1
    is_provider: bool = False


DEFAULT_AUDIENCE: Final = Audience()


class SharePlan:
    """The factors of one version of a service.

    Some clients discard a list if they have already seen its version, so a list must never change within a
    version. The plan therefore caches each decision and keeps it even as time passes and calling pods change.
    `is_outdated` detects when a decision would now be different, and the service then needs a new version.

    Args:
        shown: The instances that a caller receives if it does not filter by instance cluster.
        arrivals: The ``arrivals`` of the service's previous plan, if it has one.

    Attributes:
        base_weights: The weight that each override is compared with (see `_find_base_weights`).
        overrides: The ratio of each override to its base weight.
        first_version: The version for which the plan was made. A later version keeps the plan if its lists
            are the same, which means that ``content`` is equal and `is_outdated` returns false.
        content: What the service contributes to a list that has no cluster filter and no placeholder.
        inputs: The addresses, pod UIDs, and workloads whose reports this plan depends on.
        inexact_shares: The results of `compare_shares` for each list.
    """

    def __init__(
        self,
        catalog: Catalog,
        service: Service,
        shown: list[Instance],
        arrivals: Arrivals | None,
        wall: float,
        *,
        protected: bool,
    ) -> None:
        self.version = self.first_version = service.version
        self.balancing = catalog.durable_records.subscriber_settings(service.key).balancing
        self._dubbo_providers = {each.key for each in shown if is_dubbo_provider(each.metadata)}
        self._is_mixed = bool(self._dubbo_providers) and any(is_spring_instance(i.metadata) for i in shown)
        self._placements = catalog.groups.nacos_pods.placements
        self._pods: dict[str, Placement | None] = {}
        self._preferences: dict[tuple[str, CallerKind], ZonePreference] = {}
        self._by_spread: dict[Hashable, ZonePreference] = {}
        self._supplies: dict[CallerKind, tuple[list[dict[str, ZoneSupply]], float]] = {}
        self.inexact_shares: dict[Hashable, InexactShare | None] = {}
        self.inputs = {each.ip for each in shown}
        pods = filter(None, (catalog.groups.nacos_pods.find_pod_at(each.ip) for each in shown))
        self._providers = {found.workload for pod in pods if (found := self._placements.by_pod.get(pod.uid))}

        candidates = [each for each in shown if each.port != NO_PORT and (each.healthy or protected)]
        bases = self.base_weights = _find_base_weights(catalog, service, candidates)
        # An override can change a Dubbo provider's entry without changing the instance.
        dubbo = [i for i in shown if i.key in self._dubbo_providers and catalog.durable_records.overrides]
        dubbo_overrides = [catalog.find_override(instance_ref(service.key, each)) for each in dubbo]
        self.content = shown, protected, self.balancing, bases, dubbo_overrides
        self.overrides = {i.key: i.weight / bases[i.key] for i in candidates if i.key in bases}
        serving = [each for each in candidates if each.weight]
        subsets = [
            each.instances for each in divide_traffic(self.balancing.split or (), serving) if each.share
        ]
        self.serving = [each for subset in subsets for each in subset]
        self._has_unknown_pods = bool(self.balancing.prefer_zone) and not all(i.zone for i in self.serving)

        self.slow_start: dict[InstanceKey, float] = {}
        self.next_step_at = math.inf
        self.arrivals: Arrivals | None = None
        if self.balancing.slow_start and not self._dubbo_providers:  # Dubbo has its own warm-up.
            self.arrivals = arrivals or Arrivals(catalog.groups, wall)
            starts = self.arrivals.observe(service.instances, self.serving, wall)
            self._has_unknown_pods |= not all(starts.values())
            for subset in subsets:
                ready_times = {each.key: starts[each.key] for each in subset}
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

    def classify(self, caller: CallerKind) -> CallerKind:
        """Return how a caller chooses among these instances. Dubbo providers are always called via Dubbo."""
        return CallerKind.DUBBO if self._dubbo_providers else caller

    def find_placement(self, uid: str) -> Placement | None:
        if uid not in self._pods:
            self._pods[uid] = self._placements.by_pod.get(uid)
            self.inputs.add(uid)
        return self._pods[uid]

    def find_audience(self, placement: Placement | None, caller: CallerKind) -> Audience:
        if placement is None:
            return DEFAULT_AUDIENCE
        if placement.workload in self._providers:
            return Audience(is_provider=True)
        factor = self.find_preference(placement.workload, caller).factors.get(placement.zone, 1)
        return Audience(placement.zone, factor) if factor > 1 else DEFAULT_AUDIENCE

    def find_preference(self, workload: str, caller: CallerKind) -> ZonePreference:
        if self._obstacle or not self.balancing.prefer_zone:
            return ZonePreference(reason=self._obstacle)
        caller = self.classify(caller)
        if (workload, caller) not in self._preferences:
            if caller not in self._supplies:
                self._supplies[caller] = self._measure_supplies(caller)
            supplies, max_entries = self._supplies[caller]
            callers = self._placements.ready_pods.get(workload, Counter())
            spread = caller, frozenset(callers.items())  # Many workloads have the same zone distribution.
            if spread not in self._by_spread:
                self._by_spread[spread] = choose_zone_factors(supplies, callers, max_entries)
            self._preferences[workload, caller] = self._by_spread[spread]
            self.inputs.add(workload)
        return self._preferences[workload, caller]

    def find_gap(self, caller: CallerKind) -> ShareReason | None:
        """Return the reason why a setting does not apply to some instances or to this kind of caller."""
        if self._is_mixed:
            return ShareReason.MIXED
        has_warm_up = self.classify(caller) in {CallerKind.SPRING, CallerKind.DUBBO}
        if self._has_unknown_pods and (has_warm_up or self.balancing.prefer_zone):
            return ShareReason.UNKNOWN_PODS
        if self.balancing.slow_start and not has_warm_up:
            return ShareReason.NO_SLOW_START
        return None

    def _weigh(self, instance: Instance, caller: CallerKind) -> float:
        """Return the weight of an entry under the caller's default load balancer."""
        if caller is CallerKind.DUBBO:
            return read_dubbo_weight(instance) if is_dubbo_provider(instance.metadata) else 0.0
        return 1.0 if caller is CallerKind.SPRING and not self.balancing.split else instance.weight

    def _measure_supplies(self, caller: CallerKind) -> tuple[list[dict[str, ZoneSupply]], float]:
        """Return the zones' capacities under each possible load balancer, and the maximum list length."""
        serving, repeats_entries = self.serving, caller is CallerKind.SPRING
        balancers = [[self._weigh(i, caller) for i in serving]]
        if repeats_entries and not self.balancing.split:
            balancers.append([self.base_weights.get(i.key, i.weight) for i in serving])
            balancers.append([read_spring_weight(i) for i in serving])
        factors = self.compute_factors(DEFAULT_AUDIENCE, caller)
        cold = self.slow_start if repeats_entries else {}
        supplies = [_measure_zones(serving, weights, factors, cold) for weights in balancers]
        return supplies, compute_max_entries(serving) if repeats_entries and serving else math.inf

    def compute_factors(self, audience: Audience, caller: CallerKind) -> dict[InstanceKey, float]:
        """Return the factor of each instance that has one."""
        factors: dict[InstanceKey, float] = {}
        if self.classify(caller) is CallerKind.DUBBO:
            # The weight of an instance that is not a Dubbo provider already includes its override.
            factors = {key: self.overrides[key] for key in self._dubbo_providers & self.overrides.keys()}
        elif caller is CallerKind.SPRING and not audience.is_provider:
            # During a split, entries are repeated by weight, and the weights already include the overrides.
            factors = {} if self.balancing.split else dict(self.overrides)
            for key, factor in self.slow_start.items():
                factors[key] = factors.get(key, 1.0) * factor
        for each in self.serving if audience.factor > 1 else ():
            if each.zone == audience.zone:
                factors[each.key] = factors.get(each.key, 1.0) * audience.factor
        return factors

    def compare_shares(
        self, serving: list[Instance], shown: list[Instance], audience: Audience, caller: CallerKind
    ) -> InexactShare | None:
        """Return the least accurate share that ``shown`` gives to an instance in ``serving``, if inexact."""
        caller, factors = self.classify(caller), self.compute_factors(audience, caller)
        expected: dict[InstanceKey, float] = {}
        chosen = [each for each in serving if self._weigh(each, caller)]
        for subset in divide_traffic(self.balancing.split or (), chosen):
            weights = {i.key: self._weigh(i, caller) * factors.get(i.key, 1.0) for i in subset.instances}
            total = math.fsum(weights.values())
            expected |= {key: weight / total * subset.share for key, weight in weights.items() if weight}
        received = {key: 0.0 for key, share in expected.items() if share}
        for each in shown:
            if each.key in received:
                received[each.key] += self._weigh(each, caller)
        total = math.fsum(received.values()) or 1.0
        found = (InexactShare(key, expected[key], weight / total) for key, weight in sorted(received.items()))
        worst = max(found, key=lambda each: each.error, default=None)
        return worst if worst and worst.error > SHARE_TOLERANCE else None

    def is_outdated(self, fresh: SharePlan) -> bool:
        """Return whether a new plan with the same content would give any caller a different list."""
        if (self.slow_start, self._providers) != (fresh.slow_start, fresh._providers):
            return True
        for uid, known in list(self._pods.items()):
            current = self._placements.by_pod.get(uid)
            if known is not None and current is None:
                del self._pods[uid]  # The pod is gone.
            elif current is not None and current != known:
                return True
        for (workload, caller), preference in self._preferences.items():
            if fresh.find_preference(workload, caller).factors != preference.factors:
                return True
        # The lists are unchanged, but the local shares and reasons that `rollbook describe` shows may differ.
        self._preferences, self._has_unknown_pods = fresh._preferences, fresh._has_unknown_pods
        self.inputs = fresh.inputs | self._pods.keys()
        return len(self._pods) > MAX_REMEMBERED_PODS


def _measure_zones(
    instances: list[Instance],
    weights: list[float],
    factors: dict[InstanceKey, float],
    cold: Container[InstanceKey],
) -> dict[str, ZoneSupply]:
    capacities: defaultdict[str, list[float]] = defaultdict(list)
    pods: defaultdict[str, set[str]] = defaultdict(set)
    for each, weight in zip(instances, weights, strict=True):
        if weight:
            capacities[each.zone].append(weight * factors.get(each.key, 1.0))
        if weight and each.key not in cold:
            pods[each.zone].add(each.owner or each.ip)
    # Replicas store the instances in different orders, so use `fsum`, whose result does not depend on order.
    return {z: ZoneSupply(len(pods[z]), len(each), math.fsum(each)) for z, each in sorted(capacities.items())}


def _find_base_weights(
    catalog: Catalog, service: Service, instances: list[Instance]
) -> dict[InstanceKey, float]:
    """Return the weight that counts as one full share, for each instance whose override changes its share.

    Callers that ignore registered weights give every instance a full share. An override that lowers a weight
    reduces that share in proportion. An override that raises a weight counts only above the largest
    registered weight, so that a canary that is raised from 0.1 to 1 does not receive ten shares.
    """
    override_weights = catalog.durable_records.override_weights.get(service.key)
    if not override_weights:
        return {}
    registered = {
        each.key: _find_registered_weight(catalog, service, each)
        if each.weight in override_weights
        else each.weight
        for each in instances
    }
    largest = max(registered.values(), default=0.0)
    found = {}
    for each in instances:
        if each.weight < registered[each.key]:
            found[each.key] = registered[each.key]
        elif each.weight > largest:
            found[each.key] = largest or 1.0
    return found


def _find_registered_weight(catalog: Catalog, service: Service, instance: Instance) -> float:
    entries = catalog.groups.get_entries(group_key(instance_ref(service.key, instance)))
    for one in merge_entries(entries).listed:
        if one.service == service.key and one.instance.key == instance.key:
            return one.instance.weight
    return instance.weight

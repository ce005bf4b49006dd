"""Calculates each instance's expected share of requests under the service's load-balancing settings.

The registry never sees application traffic, so the shares are derived from weights rather than measured.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from rollbook.balance import DEFAULT_STRATEGY, eligible
from rollbook.balance.weights import compute_local_share, compute_zone_factors
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook.model.traffic_split import SubsetShare, divide_instances, divide_traffic, find_fallback
from rollbook.phrases import gettext_noop
from rollbook_common.api.split_callers import SplitCaller, estimate_shares
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.naming.state.durable_records import SubscriberSettings

_STRATEGY_TEXTS: Final = {
    "smooth-weighted-round-robin": gettext_noop("Requests are interleaved in proportion to weight"),
    "round-robin": gettext_noop("Instances take turns, regardless of weight"),
    "random": gettext_noop("Instances are chosen at random, regardless of weight"),
    "weighted-random": gettext_noop("Instances are chosen at random, in proportion to weight"),
    "least-connections": gettext_noop("The shares shown assume that all instances are equally busy"),
    "response-time": gettext_noop("The shares shown assume that all instances are equally fast"),
    "power-of-two-choices": gettext_noop(
        "The shares shown assume that all instances are equally busy and equally fast"
    ),
    "consistent-hash": gettext_noop(
        "Each key always maps to the same instance, so the shares shown are shares of keys"
    ),
}
_UNWEIGHTED: Final = {"round-robin", "random"}


class RequestShares(NamedTuple):
    """Expected request shares. ``of`` contains only the instances that receive traffic."""

    of: dict[InstanceKey, float]
    strategy: str
    text: str
    zone: str
    subsets: list[SubsetShare]
    fallback: int

    def estimate_for(self, caller: SplitCaller) -> dict[str, float]:
        return estimate_shares(self.subsets, caller.support)


def compute_request_shares(
    instances: Collection[Instance], settings: SubscriberSettings, zone: str
) -> RequestShares:
    """Return the shares for callers in ``zone``. An empty zone disables zone preference."""
    listed = tuple(instances)
    strategy = settings.balancing.strategy or DEFAULT_STRATEGY
    split = settings.balancing.split or ()
    subsets = divide_traffic(split, eligible(listed, settings.protect_threshold))
    shares: dict[InstanceKey, float] = {}
    for (_, _, share, fit), members in zip(subsets, divide_instances(split, listed), strict=True):
        inside = outside = 1.0
        if settings.balancing.prefer_zone and zone:
            local_share = compute_local_share(fit, members, zone, settings.balancing.prefer_zone)
            inside, outside = compute_zone_factors(fit, zone, local_share)
        weights = {i.key: i.weight * (inside if i.is_in_zone(zone) else outside) for i in fit}
        if strategy in _UNWEIGHTED:
            weights = {key: float(weight > 0) for key, weight in weights.items()}
        total = sum(weights.values())
        shares |= {key: weight / total * share for key, weight in weights.items() if weight and share}
    return RequestShares(
        of=shares,
        subsets=subsets if split else [],
        fallback=find_fallback(split, [bool(subset.instances) for subset in subsets]),
        strategy=strategy,
        text=gettext(_STRATEGY_TEXTS[strategy])
        if strategy in _STRATEGY_TEXTS
        else gettext("This is a custom strategy, so the shares shown are based on weight"),
        zone=zone,
    )

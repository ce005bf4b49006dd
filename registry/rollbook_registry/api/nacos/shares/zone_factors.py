"""Decides how strongly the pods of one calling workload prefer the instances in their own zone.

The preference is as strong as it can be without overloading an instance. Each workload keeps to the limit by
itself, so all workloads together keep to it too, whatever their request rates are. The registry therefore
needs no traffic figures, and only assumes that the pods of a workload send equally many calls.

The result must depend on nothing but the arguments. With hysteresis, for example, replicas would disagree.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook_common.api.caller_shares import ShareReason

if TYPE_CHECKING:
    from collections.abc import Mapping

MAX_FACTOR: Final = 16
"""With three equal zones, this factor keeps 89% of the calls local. Factors are powers of two, so that many
workloads can share few lists."""

MAX_LOAD: Final = 1.25
"""The highest load of an instance, relative to its load without a zone preference."""

MIN_LOCAL_PODS: Final = 2
"""Spring's retries skip only one copy of a failed instance, so most would return to a single local pod."""

_ROUNDING_MARGIN: Final = 1e-9


class ZoneSupply(NamedTuple):
    """The serving instances in one zone. ``capacity`` is the sum of their shares without a preference."""

    pods: int = 0
    instances: int = 0
    capacity: float = 0.0


class ZonePreference(NamedTuple):
    """A workload's factor for each of its zones, and the fraction of its calls that then stay local."""

    factors: Mapping[str, int] = {}
    local_share: float | None = None
    reason: ShareReason | None = None


def choose_zone_factors(
    supply: Mapping[str, ZoneSupply], callers: Mapping[str, int], max_entries: float
) -> ZonePreference:
    """Return the preference of a workload that has ``callers`` ready pods in each zone.

    Instances and pods whose zone is unknown are under the empty name. ``max_entries`` limits the length of a
    list in which each local instance is repeated by the factor.
    """
    total = sum(each.capacity for each in supply.values())
    instances, pods = sum(each.instances for each in supply.values()), sum(callers.values())
    if not total or not pods:
        return ZonePreference()
    local = {zone: supply.get(zone, ZoneSupply()) if zone else ZoneSupply() for zone in sorted(callers)}
    factors = dict.fromkeys(local, MAX_FACTOR)
    reasons = set()
    for zone, here in local.items():
        if here.instances == instances:
            factors[zone] = 1  # All calls are local anyway.
        elif len(callers) == 1 or here.pods < MIN_LOCAL_PODS:
            factors[zone] = 1
            reasons.add(ShareReason.ONE_ZONE if len(callers) == 1 else ShareReason.FEW_INSTANCES)
        while factors[zone] > 1 and instances + (factors[zone] - 1) * here.instances > max_entries:
            factors[zone] //= 2
            reasons.add(ShareReason.LONG_LIST)

    while True:
        # This is the fraction of all calls that each zone's pods send to one unit of remote capacity.
        remote = {z: callers[z] / pods / (total + (factors[z] - 1) * local[z].capacity) for z in local}
        loads = {z: total * (sum(remote.values()) + (factors[z] - 1) * remote[z]) for z in local}
        busiest = max(loads, key=loads.__getitem__)
        # A zone with a factor of 1 cannot have a load above 1, so the loop ends.
        if loads[busiest] <= MAX_LOAD + _ROUNDING_MARGIN:
            break
        factors[busiest] //= 2
        reasons.add(ShareReason.OVERLOAD)
    local_share = sum(remote[zone] * factors[zone] * local[zone].capacity for zone in local)
    return ZonePreference(factors, local_share, next((each for each in ShareReason if each in reasons), None))

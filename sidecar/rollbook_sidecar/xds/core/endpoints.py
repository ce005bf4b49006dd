"""Turns a service's instances into endpoints that every gRPC client accepts.

A client rejects the entire list if it contains a host name, the same address twice, or weights whose sum
overflows 32 bits. Clients also ignore endpoint weights and honor only locality weights. Instances with the
same weight are therefore grouped into one locality, whose weight is proportional to their total weight.
"""

import functools
import ipaddress
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from rollbook.balance.weights import compute_local_share
from rollbook.errors import Problem, bad_value
from rollbook.model import Instance, is_protected
from rollbook.model.identifiers import (
    MAX_PORT,
    NO_PORT,
    PORT_NAME_KEY,
    InstanceKey,
    match_ipv4_address,
    strip_zone,
)
from rollbook.model.traffic_split import (
    REMAINDER,
    Subset,
    SubsetShare,
    divide_instances,
    divide_traffic,
    exclude_idle_subsets,
    find_fallback,
)
from rollbook_common.grpc.xds_bootstrap import GRPC_PORT_KEY

PORT_KEYS: Final = (GRPC_PORT_KEY, "gRPC_port", "gRPC.port")
"""Metadata keys for the gRPC port, in order of precedence. grpc-spring sets the last two."""

GRPC_PORT_NAME: Final = "grpc"

TOTAL_WEIGHT: Final = 1_000_000_000
"""The approximate sum of the weights in a priority or a route. It also fits in Java's signed integers."""

_MIN_FRACTION: Final = 1e-6
"""Lower bound for weights and the zone preference, which keeps the zone arithmetic from dividing by zero."""


class Locality(NamedTuple):
    zone: str
    sub_zone: str
    priority: int
    weight: int
    addresses: list[tuple[str, int]]


class SubsetEndpoints(NamedTuple):
    """A subset's weight in the route, and the endpoints that serve its calls."""

    name: str
    weight: int
    localities: list[Locality]


def find_grpc_instances(instances: Sequence[Instance]) -> tuple[list[Instance], dict[InstanceKey, str]]:
    """Return the usable instances with their gRPC addresses, and the reason for each skipped instance."""
    named_hosts = {i.ip for i in instances if i.metadata.get(PORT_NAME_KEY) == GRPC_PORT_NAME}
    found, skipped = [], {}
    for instance in instances:
        # An application registers each named port as an instance, but only one of them speaks gRPC.
        if instance.ip in named_hosts and instance.metadata.get(PORT_NAME_KEY) not in {None, GRPC_PORT_NAME}:
            continue
        try:
            ip = instance.ip if match_ipv4_address(instance.ip) else _normalize_ipv6(instance.ip)
            port = _find_grpc_port(instance)
        except Problem as problem:
            skipped[instance.key] = problem.detail
            continue
        if port != NO_PORT:
            weight = instance.weight and max(instance.weight, _MIN_FRACTION)
            found.append(msgspec.structs.replace(instance, ip=ip, port=port, weight=weight))
    return found, skipped


def group_into_subsets(
    instances: Sequence[Instance],
    *,
    protect_threshold: float | None,
    zone: str,
    prefer_zone: float,
    split: Sequence[Subset] = (),
    skipped: Sequence[Instance] = (),
) -> list[SubsetEndpoints]:
    """Group the eligible instances so that clients distribute calls as the sidecar's picker would.

    The result contains the subsets that receive calls, starting with the fallback. The other subsets also
    list the fallback's endpoints, at a lower priority, for a client that cannot reach any of their own.

    Args:
        instances: The result of :func:`find_grpc_instances`.
        prefer_zone: The zone preference. All calls stay in the caller's zone as long as at least this
            fraction of it is eligible.
        split: The traffic split. The zone preference applies within each subset.
        skipped: The instances that cannot be endpoints. They still keep calls away from a subset at 0%.
    """
    protected = is_protected(instances, protect_threshold)
    listed = _merge_duplicates([i for i in instances if i.enabled and i.weight > 0], protected=protected)
    eligible = [i for i in listed if i.healthy or protected]
    others = [i for i in skipped if i.enabled and i.weight > 0 and (i.healthy or protected)]
    subsets = divide_traffic(split, exclude_idle_subsets(split, eligible, eligible + others))
    groups = {}
    for n, (subset, members) in enumerate(zip(subsets, divide_instances(split, listed), strict=True)):
        if subset.share:
            local_share = compute_local_share(
                subset.instances, members, zone, max(prefer_zone, _MIN_FRACTION)
            )
            localities = _group_subset(subset, zone=zone, local_share=local_share)
            groups[n] = SubsetEndpoints(subset.name, _scale_share(subset.share), localities)
    if not groups:
        return []
    fallback = groups.pop(find_fallback(split, [n in groups for n in range(len(subsets))]))
    for _, _, localities in groups.values():
        offset = max(each.priority for each in localities) + 1
        localities.extend(each._replace(priority=each.priority + offset) for each in fallback.localities)
    return [fallback, *groups.values()]


def _scale_share(share: float) -> int:
    return max(1, round(share * TOTAL_WEIGHT))


def _group_subset(subset: SubsetShare, *, zone: str, local_share: float) -> list[Locality]:
    eligible = subset.instances
    suffix = "" if subset.name == REMAINDER else f"-{subset.name}"
    # Clients reconnect when an endpoint moves to another locality, so localities are named after properties
    # that do not depend on the other instances.
    groups: dict[tuple[str, float], list[tuple[str, int]]] = {}
    for i in eligible:
        groups.setdefault((zone if i.is_in_zone(zone) else "", i.weight), []).append((i.ip, i.port))
    remote = sum(i.weight for i in eligible if not i.is_in_zone(zone))
    local = sum(i.weight for i in eligible if i.is_in_zone(zone))
    localities = []
    for (group_zone, weight), addresses in sorted(groups.items()):
        # If all calls stay local, the other zones are a fallback for a client that cannot reach its own.
        priority = int(local_share == 1 and not group_zone)
        zone_share, zone_weight = (local_share, local) if group_zone else (1 - local_share, remote)
        share = (1 if priority else zone_share) * weight * len(addresses) / zone_weight
        localities.append(
            Locality(group_zone, f"weight-{weight}{suffix}", priority, _scale_share(share), sorted(addresses))
        )
    return localities


def _merge_duplicates(instances: list[Instance], *, protected: bool) -> list[Instance]:
    """Keep one instance for each address, preferring an eligible instance and then the highest weight."""
    ranked = sorted(instances, key=lambda i: (i.healthy or protected, i.weight))
    return list({(i.ip, i.port): i for i in ranked}.values())


@functools.lru_cache(maxsize=4096)
def _normalize_ipv6(host: str) -> str:
    try:
        address = ipaddress.IPv6Address(strip_zone(host))
    except ValueError:
        raise bad_value("ip", host, "an IP address, because xDS does not support host names") from None
    if address.ipv4_mapped is None and address.is_link_local:
        raise bad_value("ip", host, "a routable address, because xDS does not support link-local addresses")
    return str(address.ipv4_mapped or address)


def _find_grpc_port(instance: Instance) -> int:
    for key in PORT_KEYS:
        if key in instance.metadata:
            text = instance.metadata[key].strip()
            if text.isdecimal() and len(text) <= len(str(MAX_PORT)) and 0 < int(text) <= MAX_PORT:
                return int(text)
            # Do not fall back to the registered port, which probably serves another protocol.
            raise bad_value(f"metadata.{key}", text, f"an integer between 1 and {MAX_PORT}")
    return instance.port

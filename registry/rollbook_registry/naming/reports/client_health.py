"""Summarizes the health of the instances of a configuration's clients, without revealing their services.

A client's own instances are those of its pod or of its lease. Other clients, such as Nacos clients, use one
connection for configurations and another for instances, so the instances at their address are the best guess.

The catalog provides the current state. The event history adds what happened between two queries, such as a
crash from which the application has already recovered.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, NamedTuple

from rollbook.model.identifiers import InstanceKey, LeaseId, ServiceKey, parse_instance_key
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.merge import GroupKey, ListedInstance, group_key
from rollbook_registry.naming.reports.event_history import EventHistory, PastEvent

_FAILURES: Final = frozenset(
    {
        EventReason.APPLICATION_DOWN,
        EventReason.CHECK_FAILED,
        EventReason.SILENT,
        EventReason.EXPIRED,
        EventReason.DETACHED,
        EventReason.POD_FENCED,
    }
)


class ClientOrigin(NamedTuple):
    """A client's address, the UID of its pod, and the ID of its lease. The last two can be empty."""

    ip: str
    pod: str = ""
    lease: str = ""


@dataclasses.dataclass(slots=True)
class InstanceHealth:
    """A client's instance counts, and the Unix times of their latest failure and of its pod's termination."""

    are_own: bool
    healthy: int = 0
    unhealthy: int = 0
    failed_at: float | None = None
    terminated_at: float | None = None


@dataclasses.dataclass(slots=True)
class PastTrouble:
    """The Unix times of the latest failures and pod terminations, by address and by pod UID.

    ``failed_at`` is also keyed by service and instance key. It omits the pods that have been deleted.
    """

    failed_at: dict[str | tuple[ServiceKey, InstanceKey], float] = dataclasses.field(default_factory=dict)
    terminated_addresses: dict[str, float] = dataclasses.field(default_factory=dict)
    terminated_pods: dict[str, float] = dataclasses.field(default_factory=dict)


def describe_clients(
    catalog: Catalog, history: EventHistory, origins: Sequence[ClientOrigin]
) -> Steps[tuple[list[InstanceHealth], PastTrouble]]:
    """Return the health of each client, in the same order."""
    own_groups: dict[ClientOrigin, set[GroupKey]] = {}
    for origin in origins:
        own_groups[origin] = find_own_groups(catalog, origin)
        yield
    claimed = set().union(*own_groups.values())
    found: dict[ClientOrigin, tuple[bool, list[ListedInstance]]] = {}
    for origin, groups in own_groups.items():
        listed = list_instances(catalog, groups)
        found[origin] = bool(listed), listed or _list_at_address(catalog, origin, claimed)
        yield
    # A removed instance no longer leads to its service, so read the latest events of all services as well.
    services = {one.service for _, listed in found.values() for one in listed}
    trouble = yield from _read_events(chain([history.recent_events()], map(history.service_events, services)))
    health = {}
    for origin, (are_own, listed) in found.items():
        health[origin] = _summarize(origin, listed, trouble, are_own=are_own)
        yield
    return [health[origin] for origin in origins], trouble


def find_own_groups(catalog: Catalog, origin: ClientOrigin) -> set[GroupKey]:
    lease = catalog.get_lease(LeaseId(origin.lease)) if origin.lease else None
    groups = {group_key(ref) for ref in lease.entries} if lease is not None else set()
    return groups | {origin.pod} if origin.pod else groups


def list_instances(catalog: Catalog, keys: Iterable[GroupKey]) -> list[ListedInstance]:
    return [one for group in map(catalog.groups.get, keys) if group is not None for one in group.listed]


def _list_at_address(catalog: Catalog, origin: ClientOrigin, claimed: set[GroupKey]) -> list[ListedInstance]:
    """Return the instances at a client's address, except those that are known to belong to someone else."""
    keys = [key for key in catalog.groups.groups_at_address(origin.ip) if key not in claimed]
    listed = [one for one in list_instances(catalog, keys) if one.instance.ip == origin.ip]
    return [one for one in listed if not (origin.pod and one.instance.owner)]


def _summarize(
    origin: ClientOrigin, listed: list[ListedInstance], trouble: PastTrouble, *, are_own: bool
) -> InstanceHealth:
    healthy = sum(one.instance.healthy for one in listed)
    health = InstanceHealth(are_own, healthy=healthy, unhealthy=len(listed) - healthy)
    failures = [trouble.failed_at.get((one.service, one.instance.key)) for one in listed]
    if origin.pod:
        failures.append(trouble.failed_at.get(origin.pod))
        health.terminated_at = trouble.terminated_pods.get(origin.pod)
    elif not listed:
        failures.append(trouble.failed_at.get(origin.ip))
        health.terminated_at = trouble.terminated_addresses.get(origin.ip)
    health.failed_at = max(filter(None, failures), default=None)
    return health


def is_failure(event: PastEvent) -> bool:
    return event.is_unhealthy or event.reason in _FAILURES


def _read_events(batches: Iterable[Iterable[PastEvent]]) -> Steps[PastTrouble]:
    trouble, failures = PastTrouble(), []
    for events in batches:
        for event in events:
            if event.reason is EventReason.POD_CLOSED:
                key = parse_instance_key(event.key)
                addresses = trouble.terminated_addresses
                addresses[key.ip] = max(event.at, addresses.get(key.ip, 0))
                trouble.terminated_pods[key.owner] = event.at
            elif is_failure(event):
                failures.append(event)
        yield
    for event in sorted(failures, key=lambda event: event.at):
        key = parse_instance_key(event.key)
        if key.owner not in trouble.terminated_pods:
            trouble.failed_at.update(dict.fromkeys((key.ip, key.owner, (event.service, event.key)), event.at))
        yield
    return trouble

"""Summarizes the health of the instances at an IP address, without revealing their services.

The catalog provides the current state. The event history adds what happened between two queries, such as a
crash from which the application has already recovered.
"""

from __future__ import annotations

import dataclasses
from itertools import chain
from typing import TYPE_CHECKING, Final

from rollbook.model.config_responses import HEALTHY, TERMINATING, UNHEALTHY
from rollbook.model.identifiers import parse_instance_key
from rollbook_registry.naming.events import EventReason

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_common.program.pausable_computations import Steps
    from rollbook_registry.naming.catalog import Catalog
    from rollbook_registry.naming.event_history import EventHistory, PastEvent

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


@dataclasses.dataclass(slots=True)
class AddressHealth:
    """The instance counts at an address, and the Unix times of its latest failure and pod termination."""

    healthy: int = 0
    unhealthy: int = 0
    failed_at: float | None = None
    terminated_at: float | None = None

    @property
    def state(self) -> str:
        if self.unhealthy or self.healthy:
            return UNHEALTHY if self.unhealthy else HEALTHY
        return "" if self.terminated_at is None else TERMINATING


def describe_addresses(
    catalog: Catalog, history: EventHistory, ips: Iterable[str]
) -> Steps[dict[str, AddressHealth]]:
    """Return the health of each address. The failures of a pod that has been deleted since are omitted."""
    found = {ip: AddressHealth() for ip in ips}
    services = set()
    for ip, health in found.items():
        for group in filter(None, map(catalog.groups.get, catalog.groups.groups_at_address(ip))):
            for listed in group.listed:
                if listed.instance.ip == ip:
                    services.add(listed.service)
                    health.healthy += listed.instance.healthy
                    health.unhealthy += not listed.instance.healthy
        yield
    # A removed instance no longer leads to its service, so read the latest events of all services as well.
    yield from _add_events(found, chain([history.recent_events()], map(history.service_events, services)))
    return found


def _add_events(found: dict[str, AddressHealth], batches: Iterable[Iterable[PastEvent]]) -> Steps[None]:
    failures, deleted_pods = [], set()
    for events in batches:
        for event in events:
            is_deletion = event.reason is EventReason.POD_CLOSED
            if is_deletion or event.is_unhealthy or event.reason in _FAILURES:
                key = parse_instance_key(event.key)
                if key.ip in found and is_deletion:
                    deleted_pods.add(key.owner)
                    found[key.ip].terminated_at = max(event.at, found[key.ip].terminated_at or 0)
                elif key.ip in found:
                    failures.append((event.at, key.ip, key.owner))
        yield
    for at, ip, owner in sorted(failures):
        if owner not in deleted_pods:
            found[ip].failed_at = at

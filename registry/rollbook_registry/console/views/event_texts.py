"""Describes instance events and groups consecutive similar events for the timelines.

A description can follow either an address or a count such as "3 instances", so it must read correctly in both
the singular and the plural.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook_registry.naming.events import EventReason

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.naming.event_history import PastEvent

EVENT_TEXTS: Final = {
    EventReason.REGISTERED: "registered",
    EventReason.UPDATED: "updated by the publisher",
    EventReason.DEREGISTERED: "deregistered by the publisher",
    EventReason.FORCED: "removed by an administrator",
    EventReason.SILENT: "became unhealthy (heartbeats stopped)",
    EventReason.RECOVERED: "recovered (heartbeats resumed)",
    EventReason.EXPIRED: "removed (heartbeat timeout)",
    EventReason.PROTECTED: "kept by self-preservation despite a heartbeat timeout",
    EventReason.APPLICATION_DOWN: "became unhealthy (application health check failed)",
    EventReason.APPLICATION_UP: "became healthy (application health check passed)",
    EventReason.POD_CLOSED: "removed (pod is terminating)",
    EventReason.POD_FENCED: "removed (pod is gone)",
    EventReason.ADDRESS_FENCED: "removed (the pod at this address is gone)",
    EventReason.SUPERSEDED: "taken over by a newer publisher",
    EventReason.RELEASED: "released by the publisher",
    EventReason.ATTACHED: "connected to the registry",
    EventReason.DETACHED: "removed (connection lost without deregistration)",
    EventReason.YIELDED: "moved to another replica",
    EventReason.TAKEN_UP: "moved here from another replica",
    EventReason.ORPHANED: "orphaned (the owning replica was lost)",
    EventReason.ADOPTED: "confirmed by the publisher after a replica was lost",
    EventReason.HIDDEN: "removed (the owning replica was lost and the publisher did not reconnect)",
    EventReason.RESTORED: "restored from a snapshot after a restart",
    EventReason.OVERRULED: "removed (the registration ended while this replica was restarting)",
    EventReason.DEFINED: "registered as persistent",
    EventReason.UNDEFINED: "removed (persistent registration deleted)",
    EventReason.CHECK_PASSED: "became healthy (registry health check passed)",
    EventReason.CHECK_FAILED: "became unhealthy (registry health check failed)",
    EventReason.OVERRIDDEN: "changed by an override",
    EventReason.OVERRIDE_LIFTED: "reverted to the registered values (override deleted)",
    EventReason.SETTINGS_CHANGED: "settings changed",
    EventReason.SETTINGS_DELETED: "settings deleted",
}

_TEXTS_BEFORE_AUTHOR: Final = {
    EventReason.DEREGISTERED: "removed",
    EventReason.FORCED: "removed",
    EventReason.UNDEFINED: "removed",
    EventReason.OVERRIDDEN: "overridden",
    EventReason.OVERRIDE_LIFTED: "reverted to the registered values",
}
_ACTION_TEXTS: Final = {"instance.offline": "taken offline", "instance.online": "brought online"}

_BAD: Final = {
    EventReason.SILENT,
    EventReason.EXPIRED,
    EventReason.DETACHED,
    EventReason.PROTECTED,
    EventReason.APPLICATION_DOWN,
    EventReason.ORPHANED,
    EventReason.HIDDEN,
    EventReason.CHECK_FAILED,
}
_GOOD: Final = {
    EventReason.REGISTERED,
    EventReason.RECOVERED,
    EventReason.APPLICATION_UP,
    EventReason.CHECK_PASSED,
    EventReason.RESTORED,
    EventReason.ADOPTED,
    EventReason.DEFINED,
}


def describe_event(event: PastEvent) -> str:
    text = EVENT_TEXTS[event.reason]
    if not event.by:
        return text
    return f"{_ACTION_TEXTS.get(event.action) or _TEXTS_BEFORE_AUTHOR.get(event.reason, text)} by {event.by}"


def event_tone(reason: EventReason) -> str:
    """Return the tone of an event: ``good``, ``bad``, or ``neutral``."""
    return "bad" if reason in _BAD else "good" if reason in _GOOD else "neutral"


class EventGroup(NamedTuple):
    """Consecutive events that have the same service, reason, and author.

    Attributes:
        at: The Unix time of the most recent event.
        instance_count: The number of instances, which is 0 for a change to the settings.
        instance: The instance key if all the events concern one instance, and otherwise an empty string.
    """

    at: float
    service: ServiceKey
    text: str
    tone: str
    instance_count: int
    instance: str


def group_events(newest_first: Iterable[PastEvent], limit: int) -> list[EventGroup]:
    groups = []
    for (service, reason, text), events in groupby(
        newest_first, key=lambda e: (e.service, e.reason, describe_event(e))
    ):
        same = list(events)
        keys = {e.key for e in same if e.key}
        groups.append(
            EventGroup(
                at=same[0].at,
                service=service,
                text=text,
                tone=event_tone(reason),
                instance_count=len(keys),
                instance=same[0].key if len(keys) == 1 else "",
            )
        )
        if len(groups) >= limit:
            break
    return groups

"""Describes instance events and groups consecutive similar events for the timelines.

A description can follow either an address or a count such as "3 instances", so it must read correctly in both
the singular and the plural.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.model.configs import FORMAL
from rollbook.phrases import gettext_noop
from rollbook_common.api.timeline import CONFIG
from rollbook_registry.console.text.translation import format_quantity, gettext, translate
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.reports.event_history import REMOVAL_REASONS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model.identifiers import ServiceKey
    from rollbook_common.api.timeline import TimelineEntry, TimelineRow
    from rollbook_registry.naming.reports.event_history import PastEvent

EVENT_TEXTS: Final = {
    EventReason.REGISTERED: gettext_noop("registered"),
    EventReason.UPDATED: gettext_noop("updated by the publisher"),
    EventReason.DEREGISTERED: gettext_noop("deregistered by the publisher"),
    EventReason.FORCED: gettext_noop("removed by an administrator"),
    EventReason.SILENT: gettext_noop("became unhealthy (heartbeats stopped)"),
    EventReason.RECOVERED: gettext_noop("recovered (heartbeats resumed)"),
    EventReason.EXPIRED: gettext_noop("removed (heartbeat timeout)"),
    EventReason.PROTECTED: gettext_noop("kept by self-preservation despite a heartbeat timeout"),
    EventReason.APPLICATION_DOWN: gettext_noop("became unhealthy (application health check failed)"),
    EventReason.APPLICATION_UP: gettext_noop("became healthy (application health check passed)"),
    EventReason.POD_CLOSED: gettext_noop("removed (pod is terminating)"),
    EventReason.POD_FENCED: gettext_noop("removed (pod is gone)"),
    EventReason.ADDRESS_FENCED: gettext_noop("removed (the pod at this address is gone)"),
    EventReason.SUPERSEDED: gettext_noop("taken over by a newer publisher"),
    EventReason.RELEASED: gettext_noop("released by the publisher"),
    EventReason.ATTACHED: gettext_noop("connected to the registry"),
    EventReason.DETACHED: gettext_noop("removed (connection lost without deregistration)"),
    EventReason.YIELDED: gettext_noop("moved to another replica"),
    EventReason.TAKEN_UP: gettext_noop("moved here from another replica"),
    EventReason.ORPHANED: gettext_noop("orphaned (the owning replica was lost)"),
    EventReason.ADOPTED: gettext_noop("confirmed by the publisher after a replica was lost"),
    EventReason.HIDDEN: gettext_noop(
        "removed (the owning replica was lost and the publisher did not reconnect)"
    ),
    EventReason.RESTORED: gettext_noop("restored from a snapshot after a restart"),
    EventReason.OVERRULED: gettext_noop("removed (the registration ended while this replica was restarting)"),
    EventReason.DEFINED: gettext_noop("registered as persistent"),
    EventReason.UNDEFINED: gettext_noop("removed (persistent registration deleted)"),
    EventReason.CHECK_PASSED: gettext_noop("became healthy (registry health check passed)"),
    EventReason.CHECK_FAILED: gettext_noop("became unhealthy (registry health check failed)"),
    EventReason.OVERRIDDEN: gettext_noop("changed by an override"),
    EventReason.OVERRIDE_LIFTED: gettext_noop("reverted to the registered values (override deleted)"),
    EventReason.SETTINGS_CHANGED: gettext_noop("settings changed"),
    EventReason.SETTINGS_DELETED: gettext_noop("settings deleted"),
}

_TEXTS_BEFORE_AUTHOR: Final = {
    EventReason.DEREGISTERED: gettext_noop("removed"),
    EventReason.FORCED: gettext_noop("removed"),
    EventReason.UNDEFINED: gettext_noop("removed"),
    EventReason.OVERRIDDEN: gettext_noop("overridden"),
    EventReason.OVERRIDE_LIFTED: gettext_noop("reverted to the registered values"),
}
_ACTION_TEXTS: Final = {
    "instance.offline": gettext_noop("taken offline"),
    "instance.online": gettext_noop("brought online"),
}

_TIMELINE_TEXTS: Final = {
    "offline": _ACTION_TEXTS["instance.offline"],
    "online": _ACTION_TEXTS["instance.online"],
    "split_changed": gettext_noop("traffic split changed"),
    "split_removed": gettext_noop("traffic split removed"),
}
_BURST_TEXTS: Final = {
    "published": gettext_noop("%(configurations)s published"),
    "deleted": gettext_noop("%(configurations)s deleted"),
    "rolled_back": gettext_noop("%(configurations)s rolled back"),
}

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
        return gettext(text)
    action = gettext(_ACTION_TEXTS.get(event.action) or _TEXTS_BEFORE_AUTHOR.get(event.reason, text))
    return gettext("%(action)s by %(by)s", action=action, by=translate(event.describe_author()))


def describe_entry(entry: TimelineEntry) -> str:
    """Return the text that follows the name of a timeline entry's service or configuration."""
    if entry.kind != CONFIG:
        return _describe_action(entry.action, has_author=bool(entry.author))
    if entry.gray != FORMAL and entry.action == "deleted":
        return gettext("gray release %(gray)s ended", gray=entry.gray)
    if entry.gray != FORMAL:
        return gettext("gray release %(gray)s was published", gray=entry.gray)
    if entry.action == "published":
        return gettext("was published as version %(version)s", version=entry.version)
    if entry.action == "deleted":
        return gettext("was deleted")
    return gettext("was rolled back to version %(restored_version)s", restored_version=entry.restored_version)


def describe_burst(row: TimelineRow) -> str:
    first = row.entries[0]
    if first.kind == CONFIG:
        count = format_quantity(len({entry.config for entry in row.entries}), "configuration")
        if first.gray != FORMAL:
            return gettext("Gray releases of %(configurations)s changed", configurations=count)
        return gettext(_BURST_TEXTS[first.action], configurations=count)
    count = (
        format_quantity(len({entry.instance for entry in row.entries}), "instance") if first.instance else ""
    )
    if len(row.actions) > 1:
        added = row.actions.get(EventReason.REGISTERED, 0)
        removed = len({entry.instance for entry in row.entries if entry.action in REMOVAL_REASONS})
        return gettext(
            "%(instances)s changed: %(added)s registered, %(removed)s removed",
            instances=count,
            added=added,
            removed=removed,
        )
    return f"{count} {_describe_action(first.action, has_author=bool(first.author))}"


def _describe_action(action: str, *, has_author: bool) -> str:
    if action in _TIMELINE_TEXTS:
        return gettext(_TIMELINE_TEXTS[action])
    reason = EventReason(action)
    return gettext(
        _TEXTS_BEFORE_AUTHOR[reason] if has_author and reason in _TEXTS_BEFORE_AUTHOR else EVENT_TEXTS[reason]
    )


def row_tone(row: TimelineRow) -> str:
    return "bad" if row.entries[0].action in _BAD else "good" if row.actions.keys() <= _GOOD else "neutral"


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

"""Keeps a bounded number of recent events in memory, along with their authors.

A change and its author reach a replica separately, and in either order: the change through the store or the
lease's owner, and the author in a `ChangeNotice` from the replica that served the request.
"""

import contextlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from operator import indexOf
from typing import Final

import msgspec

from rollbook.model import EntryRef
from rollbook.model.identifiers import InstanceKey, ServiceKey, parse_instance_key
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.program.pausable_computations import Steps, sort_in_steps
from rollbook_registry.naming.containers.packed_log import BATCH_SIZE, PackedLog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.services import ServiceIndex

MAX_EVENTS_PER_SERVICE: Final = 200
MAX_RECENT_EVENTS: Final = 500

NOTICE_INTERVAL: Final = 5.0
"""The maximum number of seconds between an event and the notice that names its author."""

ADDRESS_AUTHOR_PREFIX: Final = "a client at "
"""With ``--auth none``, authors are identified by their IP addresses, which are shown to every reader.

Replicas exchange authors as text, so this prefix is part of their protocol and must not be reworded.
"""

REMOVAL_REASONS: Final = {
    EventReason.DEREGISTERED: gettext_noop("its client deregistered it"),
    EventReason.RELEASED: gettext_noop("its client released it or shut down"),
    EventReason.DETACHED: gettext_noop("its client disconnected without deregistering it"),
    EventReason.FORCED: gettext_noop("an administrator removed it"),
    EventReason.EXPIRED: gettext_noop("its heartbeats stopped"),
    EventReason.POD_CLOSED: gettext_noop("its pod was terminating"),
    EventReason.POD_FENCED: gettext_noop("its pod was gone"),
    EventReason.ADDRESS_FENCED: gettext_noop("the pod at its address was gone"),
    EventReason.SUPERSEDED: gettext_noop("a newer registration replaced it"),
    EventReason.HIDDEN: gettext_noop("its client did not reconnect after a registry replica was lost"),
    EventReason.OVERRULED: gettext_noop("its registration ended while this replica was restarting"),
    EventReason.UNDEFINED: gettext_noop("its persistent registration was deleted"),
}

_ARRIVALS: Final = {EventReason.REGISTERED, EventReason.DEFINED}


class ChangeNotice(msgspec.Struct, frozen=True, gc=False):
    """The author of an event. ``reason`` is a string because a newer replica may send unknown values."""

    service: ServiceKey
    key: str
    reason: str
    by: str
    action: str = ""


class PastEvent(msgspec.Struct, frozen=True, gc=False, array_like=True, omit_defaults=True):
    """An event of an instance or, if ``key`` is empty, of the service's settings.

    Attributes:
        at: The Unix time of the event.
        version: The service's version after the event.
        by: The client that made the change, if it was an administrative change.
        action: That client's action, as it is named in the audit trail.
        is_unhealthy: Whether this is an update that left the instance unhealthy, such as a loss of readiness.
    """

    at: float
    service: ServiceKey
    key: InstanceKey
    reason: EventReason
    version: int
    by: str = ""
    action: str = ""
    is_unhealthy: bool = False

    def describe_author(self) -> str | Phrase:
        """Return the author's name, or a phrase for an author who is known only by address."""
        address = self.by.removeprefix(ADDRESS_AUTHOR_PREFIX)
        return self.by if address == self.by else Phrase("a client at %(address)s", address=address)

    def describe_removal(self, *, with_author: bool = True) -> Phrase:
        if self.by and with_author:
            return Phrase("%(author)s removed it", author=self.describe_author())
        return Phrase(REMOVAL_REASONS[self.reason])

    @property
    def ref(self) -> EntryRef:
        namespace, group, service = self.service
        parts = parse_instance_key(self.key)
        return EntryRef(service=service, namespace=namespace, group=group, **parts._asdict())


class EventHistory:
    """Recent events, limited to ``capacity`` in total and ``MAX_EVENTS_PER_SERVICE`` per service.

    Events are returned without the names of their authors unless ``with_authors`` is set, because anonymous
    readers must not learn usernames.
    """

    def __init__(self, capacity: int) -> None:
        self.started_at = 0.0
        """The time at which the registry finished loading its state. Earlier events are not real changes."""
        self._recent: deque[PastEvent] = deque(maxlen=min(capacity, MAX_RECENT_EVENTS))
        """The latest packed events across all services, oldest first."""
        self._packed: PackedLog[ServiceKey, PastEvent] = PackedLog(
            ServiceKey, PastEvent, capacity=capacity, per_key=MAX_EVENTS_PER_SERVICE
        )
        self._pending: list[PastEvent] = []
        """The latest events. They are packed in batches, or before the log is read."""
        self._early_notices: dict[tuple[ServiceKey, str, str], tuple[ChangeNotice, float]] = {}

    def mark_start(self, at: float) -> None:
        """Record that the registry finished loading its state at `at`."""
        self.started_at = at

    def _pack_events(self) -> PackedLog[ServiceKey, PastEvent]:
        """Add the latest events to the log, and return the log."""
        self._recent += self._pending
        by_service: defaultdict[ServiceKey, list[PastEvent]] = defaultdict(list)
        for event in self._pending:
            by_service[event.service].append(event)
        for service, events in by_service.items():
            self._packed.append(service, *events)
        self._pending.clear()
        return self._packed

    def add_event(self, event: PastEvent) -> None:
        if self._early_notices:
            self._expire_notices(event.at)
            if early := self._early_notices.pop((event.service, event.key, event.reason), None):
                event = _add_author(event, early[0])
        self._pending.append(event)
        if len(self._pending) >= BATCH_SIZE:
            self._pack_events()

    def add_notice(self, notice: ChangeNotice, *, at: float, version: int) -> None:
        """Add the author to a recent event, or remember the author until the event arrives.

        A change to the settings has no other event, so its notice becomes one.
        """
        service, key, reason = notice.service, InstanceKey(notice.key), notice.reason
        if reason in {EventReason.SETTINGS_CHANGED, EventReason.SETTINGS_DELETED}:
            self.add_event(
                PastEvent(at, service, key, EventReason(reason), version, notice.by, notice.action)
            )
            return
        own = (e for e in self._pack_events().find_values(service, containing=key) if e.key == key)
        recent = takewhile(lambda e: at - e.at < NOTICE_INTERVAL and e.reason not in _ARRIVALS, own)
        # An instance with several publishers has one removal event for each of them.
        found = [e for e in takewhile(lambda e: e.reason != reason or not e.by, recent) if e.reason == reason]
        for event in found if reason in REMOVAL_REASONS else found[:1]:
            attributed = _add_author(event, notice)
            self._packed.replace_value(service, event, attributed)
            with contextlib.suppress(ValueError):
                self._recent[-1 - indexOf(reversed(self._recent), event)] = attributed
        if not found:
            self._expire_notices(at)
            self._early_notices[service, key, reason] = notice, at

    def _expire_notices(self, now: float) -> None:
        notices = self._early_notices
        while notices and now - notices[oldest := next(iter(notices))][1] >= NOTICE_INTERVAL:
            del notices[oldest]

    def service_events(self, service: ServiceKey, *, with_authors: bool = False) -> Iterator[PastEvent]:
        """Yield a service's events, newest first."""
        return _show_events(self._pack_events().find_values(service), with_authors=with_authors)

    def recent_events(self, *, with_authors: bool = False) -> Iterator[PastEvent]:
        """Yield the latest events across all services, newest first."""
        self._pack_events()
        return _show_events(reversed(self._recent), with_authors=with_authors)

    def all_events(self, *, with_authors: bool = False) -> Iterator[PastEvent]:
        """Yield all events in no particular order. It is safe to change the history while iterating."""
        events = (event for _, event in self._pack_events().iterate_items())
        return _show_events(events, with_authors=with_authors)

    def find_horizon(self, *, of_recent: bool) -> float:
        """Return the time from which the history is complete.

        The result applies to `recent_events` if ``of_recent`` is true, and to `all_events` otherwise. A
        service with more than `MAX_EVENTS_PER_SERVICE` events may have lost some newer events too.
        """
        oldest = self._pack_events().find_last_evicted()
        if of_recent and self._recent and len(self._recent) == self._recent.maxlen:
            oldest = self._recent[0]
        return max(self.started_at, oldest.at if oldest is not None else 0.0)

    def find_removed_instances(
        self, services: ServiceIndex, matches: Callable[[PastEvent], bool]
    ) -> Steps[list[PastEvent]]:
        """Return the removal of each matching instance that is no longer registered, newest first."""
        found = []
        for key in self._pack_events().iterate_keys():
            service, events = services.get(key), reversed([*self._pack_events().find_values(key)])
            removals = {event.key: event for event in events if event.reason in REMOVAL_REASONS}
            listed = service.instances if service is not None else {}
            found += [event for event in removals.values() if event.key not in listed and matches(event)]
            yield
        return (yield from sort_in_steps(found, lambda event: -event.at))

    def __contains__(self, service: ServiceKey) -> bool:
        return service in self._pack_events()

    def __len__(self) -> int:
        return len(self._pack_events())


def _add_author(event: PastEvent, notice: ChangeNotice) -> PastEvent:
    return msgspec.structs.replace(event, by=notice.by, action=notice.action)


def _show_events(events: Iterable[PastEvent], *, with_authors: bool) -> Iterator[PastEvent]:
    for event in events:
        is_visible = with_authors or not event.by or event.by.startswith(ADDRESS_AUTHOR_PREFIX)
        yield event if is_visible else msgspec.structs.replace(event, by="")

"""Keeps a bounded number of recent events in memory, and combines them with the durable history for readers.

The events in memory have no authors, and some of them merely reflect that the registry has loaded its state.
`EventHistory.show_events` omits those, and adds the administrative changes.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from rollbook.model import EntryRef
from rollbook.model.identifiers import InstanceKey, ServiceKey, parse_instance_key
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.api.timeline import FieldChange
from rollbook_common.program.pausable_computations import Steps, sort_in_steps
from rollbook_registry.naming.containers.packed_log import BATCH_SIZE, PackedLog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.services import ServiceIndex

MAX_EVENTS_PER_SERVICE: Final = 200
MAX_RECENT_EVENTS: Final = 500

MAX_RECORDING_DELAY: Final = 5.0
"""The maximum number of seconds between an event and the entry that records it in the durable history."""

ADDRESS_AUTHOR_PREFIX: Final = "a client at "
"""With ``--auth none``, authors are identified by their IP addresses, which are shown to every reader.

This prefix is stored in the durable history, so it must not be reworded.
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

_RECORD_REASONS: Final = {EventReason.OVERRIDDEN, EventReason.OVERRIDE_LIFTED, EventReason.DEFINED}
"""The events that can result from loading the records. The durable history contains the actual changes."""
_RECONNECTION_REASONS: Final = {EventReason.REGISTERED, EventReason.ATTACHED, EventReason.SUPERSEDED}


class PastEvent(msgspec.Struct, frozen=True, gc=False, array_like=True, omit_defaults=True):
    """An event of an instance or, if ``key`` is empty, of the service's settings.

    Attributes:
        at: The Unix time of the event.
        version: The service's version after the event.
        by: The client that made the change, if it was an administrative change.
        action: That client's action, as it is named in the timeline.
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
    changes: tuple[FieldChange, ...] = ()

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

    Attributes:
        read_changes: Yields the changes to one service, or to all, from the durable history, newest first.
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
        self.read_changes: Callable[[ServiceKey | None], Iterable[PastEvent]] = lambda _: ()
        self._causes: dict[tuple[ServiceKey, str, bool], PastEvent] = {}
        self._versions: dict[float, int] = {}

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
        self._pending.append(event)
        if len(self._pending) >= BATCH_SIZE:
            self._pack_events()

    def service_events(self, service: ServiceKey) -> Iterator[PastEvent]:
        """Yield a service's events in memory, newest first."""
        return self._pack_events().find_values(service)

    def recent_events(self) -> Iterator[PastEvent]:
        """Yield the latest events in memory across all services, newest first."""
        self._pack_events()
        return reversed(self._recent)

    def note_change(self, change: PastEvent) -> None:
        """Remember the service's version after a recorded change, and keep the change as an event's cause."""
        self._versions[change.at] = change.version
        if change.reason in REMOVAL_REASONS or change.reason is EventReason.UPDATED:
            self._causes[change.service, change.key, change.reason in REMOVAL_REASONS] = change
        if len(self._causes) > MAX_RECENT_EVENTS:
            del self._causes[next(iter(self._causes))]
        if len(self._versions) > MAX_RECENT_EVENTS:
            del self._versions[next(iter(self._versions))]

    def _find_cause(self, event: PastEvent) -> PastEvent | None:
        cause = self._causes.get((event.service, event.key, event.reason in REMOVAL_REASONS))
        is_effect = event.reason in REMOVAL_REASONS or event.reason is EventReason.UPDATED
        return cause if cause and is_effect and abs(cause.at - event.at) < MAX_RECORDING_DELAY else None

    def list_services(self) -> list[ServiceKey]:
        return list(self._pack_events().iterate_keys())

    def list_real_events(self, service: ServiceKey | None) -> list[PastEvent]:
        """List a service's events, or the latest ones, unless a restart or a recorded change caused them."""
        real, loaded = [], set()
        for event in reversed([*(self.service_events(service) if service else self.recent_events())]):
            instance = event.service, event.key
            if event.at < self.started_at or event.reason is EventReason.RESTORED:
                loaded.add(instance)
            elif event.reason in _RECORD_REASONS or self._find_cause(event):
                continue
            elif instance not in loaded or event.reason not in _RECONNECTION_REASONS:
                loaded.discard(instance)
                real.append(event)
        return real[::-1]

    def show_events(self, service: ServiceKey | None, *, with_authors: bool) -> list[PastEvent]:
        """Return the events and changes of a service, or the latest of all services, newest first.

        Anonymous readers must not learn usernames, so these are omitted unless ``with_authors`` is set.
        """
        events = self.list_real_events(service)
        for each in islice(self.read_changes(service), MAX_EVENTS_PER_SERVICE):
            by = show_author(each.by, with_authors=with_authors)
            events.append(msgspec.structs.replace(each, by=by, version=self._versions.get(each.at, 0)))
        return sorted(events, key=lambda event: -event.at)

    def find_horizon(self, *, of_recent: bool) -> float:
        """Return the time from which the history is complete.

        The result applies to `recent_events` if ``of_recent`` is true, and to `service_events` otherwise. A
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
            gone = (event for event in removals.values() if event.key not in listed and matches(event))
            found += [self._find_cause(event) or event for event in gone]
            yield
        return (yield from sort_in_steps(found, lambda event: -event.at))

    def __contains__(self, service: ServiceKey) -> bool:
        return service in self._pack_events()

    def __len__(self) -> int:
        return len(self._pack_events())


def show_author(author: str, *, with_authors: bool, prefix: str = ADDRESS_AUTHOR_PREFIX) -> str:
    """Hide a username unless ``with_authors`` is set. An address is always shown, after ``prefix``."""
    address = author.removeprefix(ADDRESS_AUTHOR_PREFIX)
    return prefix + address if address != author else author if with_authors else ""

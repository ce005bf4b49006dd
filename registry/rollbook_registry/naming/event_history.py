"""Keeps a bounded number of recent instance events in memory."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

import msgspec

from rollbook.model import EntryRef
from rollbook.model.identifiers import InstanceKey, ServiceKey, parse_instance_key
from rollbook_common.program.pausable_computations import Steps, sort_in_steps
from rollbook_registry.naming.events import EntryEvent, EventReason, InstanceRegistered

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from rollbook_registry.naming.services import ServiceIndex

MAX_EVENTS_PER_SERVICE: Final = 200
MAX_RECENT_EVENTS: Final = 500

REMOVAL_REASONS: Final = {
    EventReason.DEREGISTERED: "its publisher deregistered it",
    EventReason.RELEASED: "its publisher shut down",
    EventReason.DETACHED: "its publisher disconnected without deregistering it",
    EventReason.FORCED: "an administrator removed it",
    EventReason.EXPIRED: "its heartbeats stopped",
    EventReason.POD_CLOSED: "its pod was terminating",
    EventReason.POD_FENCED: "its pod was gone",
    EventReason.ADDRESS_FENCED: "the pod at its address was gone",
    EventReason.SUPERSEDED: "a newer publisher replaced it",
    EventReason.HIDDEN: "its publisher did not reconnect after a registry replica was lost",
    EventReason.OVERRULED: "its registration ended while this replica was restarting",
    EventReason.UNDEFINED: "its persistent registration was deleted",
}


class PastEvent(msgspec.Struct, frozen=True, gc=False):
    """An instance event. ``at`` is Unix time, and ``version`` is the service's version after the event."""

    at: float
    service: ServiceKey
    key: InstanceKey
    reason: EventReason
    version: int

    @property
    def ref(self) -> EntryRef:
        namespace, group, service = self.service
        parts = parse_instance_key(self.key)
        return EntryRef(service=service, namespace=namespace, group=group, **parts._asdict())


class EventHistory:
    """Recent instance events, limited to ``capacity`` in total and ``MAX_EVENTS_PER_SERVICE`` per service.

    Attributes:
        recent: The latest events across all services, oldest first.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self.recent: deque[PastEvent] = deque(maxlen=min(capacity, MAX_RECENT_EVENTS))
        # Use lists, because even an empty deque takes more memory than a dozen events.
        self._by_service: dict[ServiceKey, list[PastEvent]] = {}
        self._order: deque[ServiceKey] = deque()

    def add_event(self, event: EntryEvent | InstanceRegistered, *, at: float, version: int) -> None:
        events = self._by_service.get(event.service)
        if events is None:
            events = self._by_service[event.service] = []
        past = PastEvent(at, event.service, event.key, event.reason, version)
        events.append(past)
        self.recent.append(past)
        if len(events) > MAX_EVENTS_PER_SERVICE:
            # Reuse the slot of this service's oldest event, so that a busy service cannot evict the history
            # of other services.
            del events[0]
        else:
            self._order.append(event.service)
        while len(self._order) > self._capacity:
            service = self._order.popleft()
            events = self._by_service[service]
            del events[0]
            if not events:
                del self._by_service[service]

    def containers(self) -> list[dict[Any, Any] | deque[Any]]:
        return [self._by_service, self._order, self.recent]

    def service_events(self, service: ServiceKey) -> Iterator[PastEvent]:
        """Yield a service's events, newest first."""
        yield from reversed(self._by_service.get(service, ()))

    def find_removed_instances(
        self, services: ServiceIndex, matches: Callable[[PastEvent], bool]
    ) -> Steps[list[PastEvent]]:
        """Return the removal of each matching instance that is no longer registered, newest first."""
        found = []
        for key, events in list(self._by_service.items()):
            service = services.get(key)
            removals = {event.key: event for event in events if event.reason in REMOVAL_REASONS}
            listed = service.instances if service is not None else {}
            found += [event for event in removals.values() if event.key not in listed and matches(event)]
            yield
        return (yield from sort_in_steps(found, lambda event: -event.at))

    def __contains__(self, service: ServiceKey) -> bool:
        return service in self._by_service

    def __len__(self) -> int:
        return len(self._order)

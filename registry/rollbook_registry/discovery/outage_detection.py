"""Tracks the services that are down, including those that have since been removed from the catalog.

A service is down if it lost its last instance unexpectedly, or if it has subscribers but no instance that can
receive traffic. Losses and recoveries are detected from catalog events, which every replica sees. Subscribers
are counted periodically, which keeps that work off the registration and subscription paths.

Any exit without a deregistration counts as unexpected, including a pod that is deleted while the operator is
down. The bridge deregisters its copies cleanly, so a crash in a remote registry causes an outage only if the
service has subscribers here. Subscribers alone do not make an unknown name an outage, because frameworks such
as Dubbo routinely subscribe to services that do not exist.

Replicas exchange their outage records and subscriber counts. Merging records gives the same result in any
order, so a restarted replica can learn about current outages and their dismissals from any peer. A standalone
registry restores them from its data directory instead. This module performs no I/O.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from rollbook.model.identifiers import ServiceKey
from rollbook.model.instances import can_serve_calls
from rollbook.phrases import gettext_noop
from rollbook_common.api.outages import Outage, SubscribedService
from rollbook_registry.discovery.dubbo_names import list_substitutes
from rollbook_registry.naming.model.events import EntryEvent, Event, EventReason, ServiceChanged
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service
from rollbook_registry.naming.model.services import Service, ServiceIndex
from rollbook_registry.naming.reports.event_history import EventHistory

MAX_OUTAGES: Final = 1000
MAX_UNREGISTERED: Final = 100
MAX_INSTANCE_KEYS: Final = 5
PEER_MEMORY: Final = 60.0
"""Seconds to keep a peer's subscriber counts, and to ignore delayed reports of an outage that has ended."""

RECONNECTION_GRACE: Final = 60.0
"""Seconds to keep a record after its last subscriber left, because clients may be moving between replicas."""

LOSS_REASONS: Final = {
    EventReason.EXPIRED: "expired",
    EventReason.PROTECTED: "expired",
    EventReason.DETACHED: "disconnected",
    # A pod that is deleted gracefully loses its entries when it starts terminating, before it is fenced.
    EventReason.POD_FENCED: "pod_gone",
    EventReason.ADDRESS_FENCED: "pod_gone",
    EventReason.HIDDEN: "replica_lost",
}

_OVERRIDE_REASONS: Final = {EventReason.OVERRIDDEN, EventReason.OVERRIDE_LIFTED}

_EXPLANATIONS: Final = {
    "expired": gettext_noop("its last instance stopped sending heartbeats"),
    "disconnected": gettext_noop("its last instance disconnected without deregistering"),
    "pod_gone": gettext_noop("its last pod ended without deregistering"),
    "replica_lost": gettext_noop("its last instance did not reconnect after a registry replica was lost"),
    "no_instances": gettext_noop("it has subscribers but no instances"),
    "unhealthy": gettext_noop("it has subscribers but no healthy instance"),
    "disabled": gettext_noop("it has subscribers, but all its healthy instances are offline"),
    "zero_weight": gettext_noop(
        "it has subscribers, but all its healthy online instances have a weight of 0"
    ),
}


class OutageRecord(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """An outage as it is saved and replicated. All times are Unix timestamps.

    ``loss`` is empty unless the service lost its last instance unexpectedly. A dismissal applies only if it
    is not older than ``since``, so that a delayed message cannot hide a later outage.
    """

    service: ServiceKey
    since: float
    instances: tuple[str, ...] = ()
    loss: str = ""
    lost_at: float = 0.0
    dismissed_at: float = 0.0

    @property
    def is_dismissed(self) -> bool:
        return self.dismissed_at >= self.since

    def merge(self, other: OutageRecord) -> OutageRecord:
        return msgspec.structs.replace(
            max(self, other, key=lambda r: (r.lost_at, r.loss, r.instances)),
            since=max(self.since, other.since),
            dismissed_at=max(self.dismissed_at, other.dismissed_at),
        )


class OutageState(msgspec.Struct, frozen=True, omit_defaults=True):
    """One replica's outage records, and its local subscriber counts for unavailable services."""

    records: list[OutageRecord] = []
    subscribers: list[tuple[ServiceKey, int]] = []


class _PeerCounts(NamedTuple):
    at: float
    subscribers: dict[ServiceKey, int]


def is_available(service: Service | None) -> bool:
    return service is not None and service.healthy > 0 and not service.cannot_serve


def _find_reason(service: Service | None) -> str:
    if service is None or not service.instances:
        return "no_instances"
    if any(each.healthy and each.enabled and not each.weight for each in service.instances.values()):
        return "zero_weight"
    return "disabled" if service.healthy else "unhealthy"


@dataclasses.dataclass(eq=False, repr=False)
class OutageTracker:
    """The outages that this replica knows of.

    Attributes:
        listeners: Called with a service's key whenever its outage starts, changes, or ends.
        is_watching: Whether :meth:`record_changes` must be called. It is false while there are no records
            or suspected losses, which keeps registrations fast.
    """

    _services: ServiceIndex
    _history: EventHistory
    _: dataclasses.KW_ONLY
    retention: float
    wall: Callable[[], float]
    laptop_namespaces: Collection[str] = ()

    def __post_init__(self) -> None:
        self._records: dict[ServiceKey, OutageRecord] = {}
        self._ended_at: dict[ServiceKey, float] = {}
        self._needed_at: dict[ServiceKey, float] = {}
        self._suspected: dict[ServiceKey, str] = {}
        self._own_subscribers: dict[ServiceKey, int] = {}
        self._peers: dict[int, _PeerCounts] = {}
        self._subscribers: Counter[ServiceKey] = Counter()
        self.is_watching = False
        self.listeners: list[Callable[[ServiceKey], None]] = []

    def list_outages(self, can_read: ServiceFilter = any_service, namespace: str = "") -> list[Outage]:
        """Return the services that are down, newest first. An empty ``namespace`` selects all of them."""
        keys = (key for key in self._records if namespace in {"", key.namespace} and can_read(key))
        return sorted(filter(None, map(self.find_outage, keys)), key=lambda o: (-o.since, o.key))

    def find_outage(self, key: ServiceKey) -> Outage | None:
        record = self._records.get(key)
        if record is None or record.is_dismissed or not self._is_needed(record):
            return None
        reason = record.loss or _find_reason(self._services.get(key))
        return Outage(
            namespace=key.namespace,
            group=key.group,
            service=key.name,
            subscribers=self._subscribers[key],
            reason=reason,
            because=_EXPLANATIONS.get(reason, reason),  # a newer replica may know more reasons
            since=record.since,
            instances=list(record.instances),
        )

    def list_unregistered(
        self, can_read: ServiceFilter = any_service, namespace: str = ""
    ) -> list[SubscribedService]:
        """Return the service names that have subscribers but no known registration, past or present."""
        return self._list_subscribed(
            lambda key: not (self.is_known(key) or self.may_lack_network(key)) and can_read(key), namespace
        )

    def list_only_private(self, can_read: ServiceFilter, namespace: str) -> list[SubscribedService]:
        return self._list_subscribed(lambda key: self.may_lack_network(key) and can_read(key), namespace)

    def may_lack_network(self, key: ServiceKey) -> bool:
        """Return whether a service has subscribers on any replica, but only private instances."""
        service = self._services.get(key)
        return bool(service and service.private and not service.instances and key in self._subscribers)

    def _list_subscribed(self, matches: ServiceFilter, namespace: str) -> list[SubscribedService]:
        return [
            SubscribedService(namespace=key.namespace, group=key.group, service=key.name, subscribers=count)
            for key, count in sorted(self._subscribers.items())
            if namespace in {"", key.namespace} and matches(key)
        ][:MAX_UNREGISTERED]

    def is_dismissed(self, key: ServiceKey) -> bool:
        return key in self._records and self._records[key].is_dismissed

    def is_known(self, key: ServiceKey) -> bool:
        service = self._services.get(key)
        if key in self._records or (service is not None and not service.is_private_only):
            return True
        if key.namespace not in self.laptop_namespaces:
            return key in self._history
        # An override can outlive a private instance, so it does not prove that the service was ever shared.
        return any(e.key and e.reason not in _OVERRIDE_REASONS for e in self._history.service_events(key))

    def list_substitutes(self, key: ServiceKey) -> list[ServiceKey]:
        """Return the services to report instead of this one, for a Dubbo consumer that subscribes to both."""
        return list_substitutes(key, self.is_known, lambda other: is_available(self._services.get(other)))

    def dismiss_outage(self, key: ServiceKey) -> bool:
        """Hide an outage until a new one begins. Return whether it was down."""
        if self.find_outage(key) is None:
            return False
        record = self._records[key]
        self._store(msgspec.structs.replace(record, dismissed_at=max(self.wall(), record.since)))
        return True

    def record_loss(self, event: EntryEvent) -> None:
        """Handle an event with one of the :data:`LOSS_REASONS`, after its command has completed."""
        service, reason = self._services.get(event.service), LOSS_REASONS[event.reason]
        if service is None or service.healthy:
            return
        if not service.instances:
            # This is a loss only if the entry was a visible instance. In that case, the same command also
            # emits a ServiceChanged event, which record_changes uses as confirmation.
            self._suspected[event.service] = reason
            self.is_watching = True
        elif event.reason is EventReason.PROTECTED:
            # Self-preservation keeps the instance registered, but must not hide the outage.
            self._store_loss(event.service, reason, service.instances)

    def record_changes(self, events: Iterable[Event]) -> None:
        """Confirm suspected losses and detect recoveries, given all the events of one command."""
        for change in events:
            if isinstance(change, ServiceChanged):
                key = change.service
                if change.drop and key in self._suspected:
                    self._store_loss(key, self._suspected[key], change.drop)
                elif (
                    key in self._records
                    and can_serve_calls(change.put)
                    and is_available(self._services.get(key))
                ):
                    self._end(key)
        self._suspected.clear()
        self.is_watching = bool(self._records)

    def update_subscribers(
        self, counts: dict[ServiceKey, int], *, replicas: Collection[int], settled: bool
    ) -> None:
        """Start and end outages, given this replica's subscriber counts for unavailable services.

        No outage starts unless ``settled`` is true, because instances may still be reconnecting.
        """
        now = self.wall()
        self._own_subscribers = counts
        self._ended_at = {key: at for key, at in self._ended_at.items() if now - at < PEER_MEMORY}
        self._peers = {o: p for o, p in self._peers.items() if o in replicas and now - p.at < PEER_MEMORY}
        self._count_subscribers()
        for key, record in list(self._records.items()):
            if key in self._subscribers:
                self._needed_at[key] = now
            elif not self._is_needed(record) and now - self._needed_at.get(key, 0.0) >= RECONNECTION_GRACE:
                self._end(key)
        for key in self._subscribers if settled else ():
            if key not in self._records and len(self._records) < MAX_OUTAGES and self.is_known(key):
                service = self._services.get(key)
                if not is_available(service):
                    past = islice((event.key for event in self._history.service_events(key) if event.key), 1)
                    instances = service.instances if service and service.instances else past
                    self._needed_at[key] = now
                    self._store(OutageRecord(key, now, tuple(islice(instances, MAX_INSTANCE_KEYS))))

    def restore_records(self, records: Iterable[OutageRecord]) -> None:
        """Resume saved outages once the catalog is loaded, giving their subscribers time to reconnect."""
        for record in records:
            if not is_available(self._services.get(record.service)):
                self._needed_at[record.service] = self.wall()
                self._store(record)

    def export_state(self) -> OutageState:
        return OutageState(list(self._records.values()), list(self._own_subscribers.items()))

    def merge_state(self, ordinal: int, state: OutageState) -> None:
        self._peers[ordinal] = _PeerCounts(self.wall(), dict(state.subscribers))
        self._count_subscribers()
        for record in state.records:
            own = self._records.get(record.service)
            if own is not None:
                self._store(own.merge(record))
            elif (
                record.since > self._ended_at.get(record.service, 0.0)
                and len(self._records) < MAX_OUTAGES
                and self._is_current(record)
            ):
                self._store(record)

    def _count_subscribers(self) -> None:
        previous, self._subscribers = self._subscribers, Counter(self._own_subscribers)
        for peer in self._peers.values():
            self._subscribers.update(peer.subscribers)
        for key in self._records:
            if previous.get(key) != self._subscribers.get(key):
                self._notify(key)

    def _is_needed(self, record: OutageRecord) -> bool:
        return record.service in self._subscribers or self.wall() - record.lost_at < self.retention

    def _is_current(self, record: OutageRecord) -> bool:
        return self._is_needed(record) and not is_available(self._services.get(record.service))

    def _store_loss(self, key: ServiceKey, reason: str, instances: Iterable[str]) -> None:
        now = self.wall()
        record = self._records.get(key) or OutageRecord(key, now)
        keys = tuple(islice(instances, MAX_INSTANCE_KEYS))
        record = msgspec.structs.replace(record, loss=reason, lost_at=now, instances=keys)
        if self._is_current(record):
            if key not in self._records and len(self._records) >= MAX_OUTAGES:
                self._end(next(iter(self._records)))
            self._store(record)

    def _store(self, record: OutageRecord) -> None:
        if self._records.get(record.service) != record:
            self._records[record.service] = record
            self.is_watching = True
            self._notify(record.service)

    def _end(self, key: ServiceKey) -> None:
        since = self._records.pop(key).since
        self._needed_at.pop(key, None)
        if len(self._ended_at) < MAX_OUTAGES:
            self._ended_at[key] = max(self.wall(), since)
        self._notify(key)

    def _notify(self, key: ServiceKey) -> None:
        for listener in self.listeners:
            listener(key)

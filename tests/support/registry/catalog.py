"""A catalog with its timer wheel and a controlled clock, and functions that create its inputs."""

import random
import sys

import msgspec
from tests.support.registry.events import take_events

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef, Instance, ServiceCount
from rollbook.model.digest import compute_list_digest
from rollbook.model.identifiers import InstanceKey, LeaseId, ServiceKey
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.containers.timer_wheel import TimerWheel
from rollbook_registry.naming.expiry import LeaseExpiry
from rollbook_registry.naming.model.events import (
    EntryEvent,
    LeaseChanged,
    LeaseDeadline,
    LeaseWritten,
    PodsEnded,
    ServiceChanged,
)
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import (
    EntryRecord,
    LeaseKind,
    LeaseWrite,
    PodRecord,
    http_lease_id,
    make_entry_record,
    make_lease_write,
)
from rollbook_registry.naming.self_preservation import SelfPreservation, SelfPreservationLimits

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
TICK = 0.25


def key_of(service: str) -> ServiceKey:
    return ServiceKey("public", "DEFAULT_GROUP", service)


def an_entry(port: int = 8080, **fields) -> Entry:
    return Entry(**{"service": "orders", "ip": "10.0.0.1", "port": port, **fields})


def a_ref(port: int = 8080, **fields) -> EntryRef:
    return EntryRef(**{"service": "orders", "ip": "10.0.0.1", "port": port, **fields})


def result_or_error_code(command):
    """Return ``(result, None)`` if the command succeeds, or ``(None, error code)`` if it is rejected."""
    try:
        return command(), None
    except Problem as problem:
        return None, problem.code


def a_write(*entries, lease="a", term=1, n=1, order=1, **fields):
    """Return a full lease record as another replica would send it."""
    put = [EntryRecord(entry=e, order=order + i, since=order + i, term=term) for i, e in enumerate(entries)]
    return LeaseWrite(
        **{
            "id": lease,
            "kind": LeaseKind.SESSION,
            "term": term,
            "n": n,
            "whole": True,
            "attached": True,
            "put": put,
        }
        | fields
    )


class BlockedSubscriber(Subscriber):
    """A blocked subscriber whose frames stay pending until the test takes them."""

    def __init__(self, subscriptions, codec, **limits):
        super().__init__(codec, **limits)
        self.blocked = True
        self._subscriptions = subscriptions

    def take(self):
        """Return an iterator that builds the pending frames lazily."""
        self._subscriptions.send_pending(1000)
        return self._pending_frames()

    def _pending_frames(self):
        while self in self._subscriptions._notices:
            data = self._subscriptions._next_notice_frame(self)
            if data is not None:
                yield data


class Disk:
    """An in-memory disk that stores leases and terminated pods and never loses a write."""

    def __init__(self) -> None:
        self.leases: dict[LeaseId, tuple[int, LeaseWrite]] = {}
        self._pods: dict[str, tuple[float, PodRecord]] = {}

    def write(self, origin: int, write: LeaseWrite) -> None:
        """Store a full lease record, or apply a delta to the stored record."""
        if write.ended:
            self.leases.pop(write.id, None)
            return
        entries = {}
        if not write.whole:
            entries = {r.entry.ref: r for r in self.leases[write.id][1].put}
        entries |= {r.entry.ref: r for r in write.put}
        for ref in write.drop:
            entries.pop(ref, None)
        whole = msgspec.structs.replace(write, whole=True, put=list(entries.values()), drop=[])
        self.leases[write.id] = origin, whole

    def mark(self, pods: tuple[PodRecord, ...], now: float) -> None:
        for pod in pods:
            self._pods[pod.uid] = now - pod.age, pod

    def pods(self, now: float) -> list[PodRecord]:
        return [msgspec.structs.replace(pod, age=now - at) for at, pod in self._pods.values()]


class SimulatedCatalog:
    """A catalog with a manual clock. ``mirror`` holds the view of a subscriber that receives every change."""

    def __init__(
        self,
        *,
        ordinal: int = 0,
        protected: SelfPreservationLimits | None = None,
        quotas=None,
        now: float = 0.0,
        **timings: float,
    ) -> None:
        self.catalog = Catalog(ExpiryTimings(**timings), quotas, ordinal=ordinal)
        self.now = now
        self.disk = Disk()
        self.timer_wheel: TimerWheel[LeaseId] = TimerWheel(self.now, tick=TICK)
        # Disable self-preservation by default, because most tests let a single client time out.
        self.protection = SelfPreservation(protected or SelfPreservationLimits(share=1.0), random.Random(1))
        self.expiry = LeaseExpiry(self.catalog.expiry, self.timer_wheel, self.protection)
        self.events: list = []
        self.writes: list[LeaseWrite | PodsEnded] = []
        """Writes for other replicas, in order."""
        self.mirror: dict[ServiceKey, dict[InstanceKey, Instance]] = {}
        self.numbers: dict[ServiceKey, int] = {}

    # --- commands ---

    def do(self, command):
        """Run a catalog command and process its events, even if it raises."""
        try:
            return command(self.catalog, self.now)
        finally:
            self.drain()

    def drain(self) -> None:
        for event in take_events(self.catalog):
            self.events.append(event)
            if isinstance(event, LeaseDeadline):
                self.expiry.schedule_lease_check(event)
            elif isinstance(event, LeaseChanged):
                self.expiry.cancel_lease_check(event)
            elif isinstance(event, ServiceChanged):
                self._apply(event)
            elif isinstance(event, LeaseWritten):
                self.disk.write(self.catalog.ordinal, event.write)
                self.writes.append(event.write)
            elif isinstance(event, PodsEnded):
                self.disk.mark(event.pods, self.now)
                self.writes.append(event)

    def _apply(self, change: ServiceChanged) -> None:
        # The base version restarts at 0 after an empty service is deleted.
        known = self.numbers.get(change.service, 0)
        assert change.base_version in {known, 0}
        listed = self.mirror.setdefault(change.service, {})
        if change.base_version == 0:
            assert not listed
        assert change.version > known
        for instance in change.put:
            assert listed.get(instance.key) != instance, "a change must omit unchanged instances"
            listed[instance.key] = instance
        for key in change.drop:
            del listed[key]
        self.numbers[change.service] = change.version

    def attach(self, lease="a", *, operator=False, kind=LeaseKind.SESSION, term=0, holder=None, epoch=0):
        kind = LeaseKind.OPERATOR if operator else kind
        holder = sys.intern(holder or f"session of {lease}")
        return self.do(
            lambda c, now: c.registrations.attach_lease(
                LeaseId(lease), kind=kind, term=term, holder=holder, now=now, epoch=epoch
            )
        )

    def register(self, lease, *entries):
        return self.do(lambda c, now: c.registrations.register_entries(LeaseId(lease), entries, now))

    def enter(self, lease, *entries, operator=False, epoch=0):
        """Register entries, first attaching the lease if it does not exist."""
        if self.catalog.get_lease(LeaseId(lease)) is None:
            self.attach(lease, operator=operator, epoch=epoch)
        return self.register(lease, *entries)

    def register_http(self, entry, *, term=0):
        lease = http_lease_id(entry.ref)
        return self.do(
            lambda c, now: c.http_instances.register_http_instance(lease, entry, term=term, now=now)
        )

    def send_heartbeat(self, lease="a", *, term=None, down=()):
        if term is None:
            known = self.catalog.get_lease(LeaseId(lease))
            term = known.term if known is not None else 0
        self.do(
            lambda c, now: c.registrations.renew_lease(
                LeaseId(lease), term=term, down=frozenset(down), now=now
            )
        )

    def send_http_heartbeat(self, ref, *, term=0):
        lease = http_lease_id(ref)
        self.do(lambda c, now: c.http_instances.renew_http_instance(lease, ref, term=term, now=now))

    def detach(self, lease="a", holder=None, *, sent_away=False):
        holder = sys.intern(holder or f"session of {lease}")
        self.do(
            lambda c, now: c.registrations.detach_lease(LeaseId(lease), holder, now, redirected=sent_away)
        )

    def release(self, lease="a"):
        self.do(lambda c, now: c.registrations.release_lease(LeaseId(lease), now))

    def deregister(self, lease, *refs):
        self.do(lambda c, now: c.registrations.deregister_entries(LeaseId(lease), refs, now))

    def close(self, *uids):
        self.do(lambda c, now: c.pod_removal.mark_pods_terminating(uids, now))

    def fence(self, *pods):
        self.do(lambda c, now: c.pod_removal.fence_pods(pods, now))

    def synced(self, lease):
        self.do(lambda c, now: c.registrations.complete_operator_sync(LeaseId(lease), now))

    def apply_records(self, *changes):
        self.do(lambda c, now: c.record_changes.apply_durable_records(changes, now))

    def delete(self, ref, *, operators=True):
        return self.do(
            lambda c, now: c.registrations.deregister_from_all(ref, include_operators=operators, now=now)
        )

    # --- other replicas ---

    def apply_write(self, write: LeaseWrite, origin: int = 1) -> str:
        """Apply a write from another replica and return the outcome."""
        (taken,) = self.do(
            lambda c, now: c.replicated_writes.apply_lease_writes([write], origin=origin, now=now)
        )
        return taken.value

    def mark(self, *pods: PodRecord) -> None:
        self.do(lambda c, now: c.pod_removal.apply_pod_records(pods, now))

    def orphan(self, origin: int = 1) -> None:
        self.do(lambda c, now: c.orphans.mark_replica_lost(origin, now))

    def adopted(self, origin: int = 1) -> None:
        self.do(lambda c, now: c.orphans.mark_replica_back(origin, now))

    def forget(self, *ids: str, origin: int = 1) -> None:
        self.do(lambda c, now: c.orphans.hide_leases([LeaseId(i) for i in ids], origin=origin, now=now))

    def restore(self, disk: Disk) -> None:
        """Restore the leases and pods that are stored on a disk."""
        self.do(lambda c, now: c.restoration.restore_leases(list(disk.leases.values()), disk.pods(now), now))

    # --- time ---

    def step(self) -> None:
        """Run one tick of the timer wheel, as the registry does."""
        self.now += TICK
        self.do(lambda _, now: list(self.expiry.expiry_steps(now)))

    def wait(self, seconds: float, *beating: str) -> None:
        """Advance the clock. The given leases send a heartbeat immediately and then every 5 seconds."""
        end = self.now + seconds
        started = self.now
        while True:
            if (self.now - started) % 5.0 == 0:
                for lease in beating:
                    self.send_heartbeat(lease)
            if self.now + TICK > end:
                break
            self.step()
        self.do(lambda c, now: finish_steps(c.clean_up_in_steps(now)))

    # --- results ---

    def listed_instances(self) -> dict[ServiceKey, dict[InstanceKey, Instance]]:
        """Return the instances of every nonempty service."""
        return {s.key: self.shown(s.key) for s in self.catalog.services if s.instances}

    def shown(self, service: ServiceKey = ORDERS) -> dict[InstanceKey, Instance]:
        found = self.catalog.get_service(service)
        listed = dict(found.instances) if found is not None else {}
        assert self.mirror.get(service, {}) == listed
        if found is not None:
            assert found.digest == compute_list_digest(listed.values())
            count = ServiceCount.from_instances(found.key, listed.values())
            assert (found.healthy, found.offline) == (count.healthy, count.offline)
        return listed

    def only(self, service: ServiceKey = ORDERS) -> Instance:
        (instance,) = self.shown(service).values()
        return instance

    def keys(self, service: ServiceKey = ORDERS) -> list[str]:
        return sorted(self.shown(service))

    def take(self) -> list:
        taken, self.events = self.events, []
        return taken

    def changes(self) -> list[ServiceChanged]:
        return [e for e in self.take() if isinstance(e, ServiceChanged)]

    def reasons(self) -> list[str]:
        return [e.reason.value for e in self.take() if isinstance(e, (EntryEvent, LeaseChanged))]


def full_lease_write(catalog: Catalog, lease_id: LeaseId) -> LeaseWrite | None:
    """Return a write that contains all entries of a lease, or ``None`` if the lease does not exist."""
    lease = catalog.leases.by_id.get(lease_id)
    if lease is None:
        return None
    records = [make_entry_record(entry) for entry in lease.entries.values()]
    return make_lease_write(lease, put=records, whole=True)

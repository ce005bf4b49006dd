"""The catalog's state and the primitive operations from which its commands are built.

The commands in ``catalog.py``, ``expiry.py``, and ``replicated_writes.py`` decide which changes are allowed,
and this module carries them out. Changes accumulate until ``_commit_command`` merges the affected groups and
emits the events for subscribers, replicas, and snapshots. Leases, groups, and services are therefore
consistent with each other at the end of every command.
"""

from __future__ import annotations

import dataclasses
import math
from functools import lru_cache
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from rollbook.errors import Problem
from rollbook.model import REMOVE_AFTER_KEY, UNHEALTHY_AFTER_KEY, EntryRef
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_registry.naming.durable_records import DurableRecords
from rollbook_registry.naming.events import (
    EntryEvent,
    Event,
    EventReason,
    InstanceRegistered,
    LeaseChanged,
    LeaseDeadline,
    LeaseWritten,
    PodsEnded,
    ServiceChanged,
)
from rollbook_registry.naming.fencing import FENCE_TTL, EndedPods
from rollbook_registry.naming.leases import (
    EntryInterner,
    Lease,
    LeaseEntry,
    LeaseKind,
    make_entry_record,
    make_lease_write,
)
from rollbook_registry.naming.merge import EntryGroups, group_key, is_pod_group
from rollbook_registry.naming.services import Service, ServiceIndex

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from rollbook.model import Entry, Instance
    from rollbook.model.identifiers import InstanceKey, LeaseId, ServiceKey
    from rollbook_registry.naming.leases import LeaseWrite, PodRecord
    from rollbook_registry.naming.merge import GroupKey, ListedInstances

ENDED_LEASE_TTL: Final = 600.0
"""Seconds to remember an ended lease, so that late heartbeats for it can be recognized."""

MAX_ENDED_LEASES: Final = 100_000
ENDED_AT_STEP: Final = 0.25

K = TypeVar("K")

_get_key: Callable[[Instance], InstanceKey] = attrgetter("key")

MIN_HTTP_TIMEOUT: Final = 2.0
"""Minimum heartbeat timeout for plain HTTP clients, in seconds.

Some clients ask for a timeout of a few milliseconds, which is impractical when every heartbeat is an HTTP
request.
"""

_NOT_ENDED_REASONS: Final = {EventReason.HIDDEN, EventReason.RESTORED}
"""Removal reasons after which the instance may still exist, so its heartbeats are not rejected as late."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class ExpiryTimings:
    """Expiry timeouts, in seconds.

    Connection-bound leases receive an additional ``reconnection_grace`` after a restart or a redirect.
    """

    unhealthy_after: float = 15.0
    remove_after: float = 30.0
    operator_remove_after: float = 600.0
    empty_service_ttl: float = 60.0
    reconnection_grace: float = 30.0


class RemovedInstance(msgspec.Struct, frozen=True, gc=False):
    at: float
    reason: EventReason | None


class EndedLease(RemovedInstance, frozen=True, gc=False):
    """The record of an ended lease. For a plain HTTP client, ``reason`` is why its instance was removed."""

    term: int
    owner: str


class _PendingLeaseWrite(msgspec.Struct, gc=False, eq=False):
    whole: bool = False
    put: dict[EntryRef, None] = {}
    drop: dict[EntryRef, None] = {}
    reason: str = ""


class CatalogState:
    def __init__(self, timings: ExpiryTimings, *, ordinal: int = 0, has_replicas: bool = True) -> None:
        """If ``has_replicas`` is false, fast paths skip the :class:`LeaseWritten` event for new instances."""
        self.timings = timings
        self.ordinal = ordinal
        self.has_replicas = has_replicas
        self.services = ServiceIndex()
        self.pods = EndedPods()
        self.groups = EntryGroups(self.services.totals)
        self.durable_records = DurableRecords()
        self._leases: dict[LeaseId, Lease] = {}
        # Replication needs the IDs of ended leases. A standalone registry saves memory by storing hashes.
        self._ended: dict[LeaseId | int, EndedLease] = {}
        self._ended_key: Callable[[LeaseId], LeaseId | int] = (lambda id_: id_) if has_replicas else hash
        self._last_ended: EndedLease | None = None
        # Removed instances of plain HTTP clients whose leases have not ended yet. The lease ID identifies the
        # instance.
        self._removed_instances: dict[LeaseId, RemovedInstance] = {}
        self._awaiting_successor: dict[tuple[LeaseId, EntryRef], LeaseEntry] = {}
        self._pending_writes: dict[LeaseId, _PendingLeaseWrite] = {}
        self._new_groups: dict[GroupKey, ListedInstances] = {}
        self._events: list[Event] = []
        self._order = 0
        self._last_version = 0
        self._operator_epoch = 0
        self._synced_epoch = -1
        self._empty_services: dict[ServiceKey, None] = {}
        self._fences_cleaned_at = 0.0
        self._http_silence_factor = 1.0
        self._interner = EntryInterner()

    def take_events(self) -> list[Event]:
        """Return and clear the queued events, splitting each :class:`InstanceRegistered` into its parts."""
        events: list[Event] = []
        for event in self.take_combined_events():
            events += event.split_event() if isinstance(event, InstanceRegistered) else (event,)
        return events

    def take_combined_events(self) -> list[Event]:
        taken, self._events = self._events, []
        return taken

    @property
    def catalog_digest(self) -> int:
        return self.services.combined_digest

    def get_service(self, key: ServiceKey) -> Service | None:
        return self.services.get(key)

    def get_lease(self, id_: LeaseId) -> Lease | None:
        return self._leases.get(id_)

    @property
    def lease_count(self) -> int:
        return len(self._leases)

    @property
    def has_operator(self) -> bool:
        """Whether an operator is reporting the state of Kubernetes, to this replica or to another one."""
        return any(o.kind.is_operator and (o.holder is not None or o.attached) for o in self._leases.values())

    def ended_term(self, id_: LeaseId) -> int | None:
        ended = self._ended.get(self._ended_key(id_))
        return None if ended is None else ended.term

    def ended_terms(self) -> dict[LeaseId, int]:
        return {id_: ended.term for id_, ended in self._ended.items() if not isinstance(id_, int)}

    def ended_containers(self) -> list[dict[Any, Any]]:
        return [self._ended, self._removed_instances]

    def own_lease_ids(self) -> Iterator[LeaseId]:
        """Yield the IDs of the leases that this replica owns and replicates to its peers."""
        for lease in self._leases.values():
            if lease.origin == self.ordinal and lease.replicated:
                yield lease.id

    def full_lease_write(self, id_: LeaseId) -> LeaseWrite | None:
        lease = self._leases.get(id_)
        if lease is None:
            return None
        return make_lease_write(
            lease, put=[make_entry_record(lease_entry) for lease_entry in lease.entries.values()], whole=True
        )

    def split_lease_writes(self, max_entries: int) -> Iterator[tuple[int, LeaseWrite]]:
        """Yield every replicated lease with its owner's ordinal, in pieces of up to ``max_entries`` entries.

        The catalog can change during iteration. Each piece carries the version that its lease had when the
        piece was built, and leases created after iteration began may be missing.
        """
        for id_ in list(self._leases):
            first = self._leases.get(id_)
            refs = list(first.entries) if first is not None else []
            for start in range(0, len(refs) or 1, max_entries):
                # Look the lease up again, because it may have ended since the previous piece.
                lease = self._leases.get(id_)
                if lease is None or not lease.replicated:
                    break
                chosen = [
                    lease.entries[ref] for ref in refs[start : start + max_entries] if ref in lease.entries
                ]
                yield (lease.origin, make_lease_write(lease, put=[make_entry_record(one) for one in chosen]))

    def pod_records(self, now: float) -> Iterator[PodRecord]:
        return self.pods.iterate_pod_records(now)

    def _acquire_lease(self, id_: LeaseId, *, kind: LeaseKind, term: int, epoch: int, now: float) -> Lease:
        """Start a new term for a lease, creating it or taking it over from another replica if necessary."""
        lease = self._leases.get(id_)
        if lease is None:
            lease = self._create_lease(id_, kind, epoch, now)
        elif lease.kind is not kind:
            raise Problem(
                "forbidden",
                f"lease {id_} already exists with a different kind ({lease.kind.value})",
                field="kind",
            )
        elif lease.origin != self.ordinal:
            self._events.append(LeaseChanged(id_, lease.term, EventReason.TAKEN_UP))
            lease.origin = self.ordinal
            lease.attached = False
            self._set_orphaned(lease, orphan=False)
            for lease_entry in lease.entries.values():
                lease_entry.last_heartbeat = now
            self._schedule_expiry(lease)
        lease.term = max(lease.term, term) + 1
        # Send a full write, because peers may not have the record from the previous term.
        self._pending_write_of(lease).whole = True
        return lease

    def _create_lease(self, id_: LeaseId, kind: LeaseKind, epoch: int, now: float) -> Lease:
        ended = self._ended.pop(self._ended_key(id_), None)
        lease = self._leases[id_] = Lease(id_, kind, self.ordinal, ended.term if ended else 0, epoch, now)
        return lease

    def _set_orphaned(self, lease: Lease, *, orphan: bool) -> None:
        lease.orphan = orphan
        for lease_entry in lease.entries.values():
            lease_entry.orphan = orphan
            self.groups.schedule_shared_merge(lease_entry)

    def _remove_lease(self, lease: Lease, reason: EventReason, now: float) -> None:
        del self._leases[lease.id]
        removed = self._removed_instances.pop(lease.id, None)
        reason_removed = None if removed is None else removed.reason
        # Round the time so that leases that end together can share one EndedLease object.
        at = math.ceil(now / ENDED_AT_STEP) * ENDED_AT_STEP
        self._remember_ended_lease(lease.id, EndedLease(at, reason_removed, lease.term, lease.owner))
        if lease.origin == self.ordinal and lease.replicated:
            self._pending_writes.pop(lease.id, None)
            lease.n += 1
            self._events.append(LeaseWritten(make_lease_write(lease, ended=True, reason=reason.value)))
        self._events.append(LeaseChanged(lease.id, lease.term, reason))

    def _remember_ended_lease(self, id_: LeaseId, ended: EndedLease) -> None:
        key = self._ended_key(id_)
        former = self._ended.pop(key, None)
        if former is not None and former.term > ended.term:
            # This is a late write for an older term, so keep the higher term.
            ended = EndedLease(ended.at, ended.reason, former.term, ended.owner)
        if ended == self._last_ended:
            ended = self._last_ended
        self._ended[key] = self._last_ended = ended
        if len(self._ended) > MAX_ENDED_LEASES:
            _remove_oldest(self._ended)

    def _end_lease(self, lease: Lease, reason: EventReason, now: float) -> None:
        for lease_entry in list(lease.entries.values()):
            self._remove_lease_entry(lease, lease_entry, reason, now)
        self._remove_lease(lease, reason, now)

    def _register_entry(self, lease: Lease, entry: Entry, now: float) -> LeaseEntry:
        old = lease.find_entry(entry.ref)
        interned = self._intern_entry(entry, old)
        lease_entry = self._make_lease_entry(lease, interned, interned.ref, old, now)
        self._store_entry(lease, lease_entry, old)
        if old is not None and old.silent:
            self._record_entry_event(lease_entry, EventReason.RECOVERED)
        return lease_entry

    def _make_lease_entry(
        self, lease: Lease, entry: Entry, ref: EntryRef, old: LeaseEntry | None, now: float
    ) -> LeaseEntry:
        self._order += 1
        unhealthy_after, remove_after = self._silence_limits(lease, entry)
        lease_entry = LeaseEntry(
            entry=entry,
            ref=old.ref if old is not None else ref,
            lease=lease.id,
            kind=lease.kind,
            epoch=lease.epoch,
            order=self._order,
            first_order=old.first_order if old is not None else self._order,
            term=old.term if old is not None else lease.term,
            last_heartbeat=now,
            unhealthy_after=unhealthy_after,
            remove_after=remove_after,
            down=entry.alive is not True,
            proven=entry.alive is not None,
        )
        lease.owner = lease.owner or ("" if lease.kind.is_operator else entry.owner)
        return lease_entry

    def _intern_entry(self, entry: Entry, old: LeaseEntry | None) -> Entry:
        return old.entry if old is not None and old.entry == entry else self._interner.intern_entry(entry)

    def _silence_limits(self, lease: Lease, entry: Entry) -> tuple[float, float]:
        """Return the entry's ``unhealthy_after`` and ``remove_after`` timeouts, in seconds."""
        timings, metadata = self.timings, entry.metadata
        if lease.kind.is_operator:
            # Keep exclusions for longer, so that an operator outage does not bring an excluded pod back.
            minimum = FENCE_TTL if NOT_LISTED_KEY in metadata else 0.0
            return timings.unhealthy_after, max(minimum, timings.operator_remove_after)
        unhealthy, remove = metadata.get(UNHEALTHY_AFTER_KEY), metadata.get(REMOVE_AFTER_KEY)
        if (unhealthy is None and remove is None) or lease.kind is LeaseKind.CONNECTION:
            return timings.unhealthy_after, timings.remove_after
        minimum = MIN_HTTP_TIMEOUT if lease.kind.is_http else 0.0
        return (
            timings.unhealthy_after if unhealthy is None else _parse_timeout(unhealthy, minimum),
            timings.remove_after if remove is None else _parse_timeout(remove, minimum),
        )

    def _store_entry(
        self,
        lease: Lease,
        lease_entry: LeaseEntry,
        old: LeaseEntry | None,
        new_reason: EventReason = EventReason.REGISTERED,
    ) -> None:
        ref = lease_entry.ref
        lease.silent_count += lease_entry.silent - (old is not None and old.silent)
        lease.put_entry(lease_entry)
        if self._awaiting_successor:
            self._awaiting_successor.pop((lease.id, ref), None)
        if lease_entry.down != (ref in lease.down):
            lease.down ^= {ref}
        self.groups.add_entry(lease_entry, old)
        if old is None and self._removed_instances:
            self._removed_instances.pop(lease.id, None)
        if lease_entry.kind.is_checker:
            if old is None or old.down != lease_entry.down:
                self._emit_entry_event(
                    lease_entry, EventReason.CHECK_FAILED if lease_entry.down else EventReason.CHECK_PASSED
                )
        elif old is None:
            self._emit_entry_event(lease_entry, new_reason)
        elif old.entry != lease_entry.entry:
            self._emit_entry_event(lease_entry, EventReason.UPDATED)
        self._mark_entry_changed(lease, ref)

    def _remove_superseded_entries(self, lease: Lease, new_entries: Iterable[LeaseEntry], now: float) -> None:
        """Remove entries that an earlier, now disconnected process registered at the same endpoints.

        Each replica does this for the leases that it owns.
        """
        if not lease.kind.is_publisher:
            return
        newest: dict[GroupKey, dict[tuple[str, int], int]] = {}
        for lease_entry in new_entries:
            key = group_key(lease_entry.ref)
            group = self.groups.get(key)
            if group is not None and len(group.entries) > 1:
                orders, at = newest.setdefault(key, {}), (lease_entry.entry.ip, lease_entry.entry.port)
                orders[at] = max(orders.get(at, 0), lease_entry.order)
        for key, orders in newest.items():
            group = self.groups.get(key)
            for other in group.entries if group is not None else ():
                order = orders.get((other.entry.ip, other.entry.port), 0)
                if other.lease == lease.id or not other.kind.has_connection or other.order >= order:
                    continue
                former = self._leases[other.lease]
                own = former.holder is None and former.origin == self.ordinal
                if own or (other.lease, other.ref) in self._awaiting_successor:
                    self._remove_superseded_entry(former, other, now)

    def _remove_outdated_entries(self, lease: Lease, now: float) -> bool:
        """Remove the lease's entries that newer publishers have replaced, and return whether any were."""
        outdated = [
            e
            for e in lease.entries.values()
            if any(o.order > e.order and o.kind.has_connection for o in self._competing_entries(e))
        ]
        for lease_entry in outdated:
            self._remove_lease_entry(lease, lease_entry, EventReason.SUPERSEDED, now)
        return bool(outdated)

    def _competing_entries(self, lease_entry: LeaseEntry) -> Iterator[LeaseEntry]:
        """Yield the entries that other leases hold for the same endpoint, excluding orphans."""
        group = self.groups.get(group_key(lease_entry.ref))
        for other in group.entries if group is not None else ():
            is_same = (other.entry.ip, other.entry.port) == (lease_entry.entry.ip, lease_entry.entry.port)
            if is_same and other.lease != lease_entry.lease and not other.orphan:
                yield other

    def _remove_superseded_entry(self, lease: Lease, lease_entry: LeaseEntry, now: float) -> None:
        self._remove_lease_entry(lease, lease_entry, EventReason.SUPERSEDED, now)
        if not lease.has_entries:
            self._remove_lease(lease, EventReason.SUPERSEDED, now)

    def _remove_lease_entry(
        self, lease: Lease, lease_entry: LeaseEntry, reason: EventReason, now: float
    ) -> None:
        ref = lease_entry.ref
        lease.remove_entry(ref)
        if self._awaiting_successor:
            self._awaiting_successor.pop((lease.id, ref), None)
        if lease.kind.is_http and reason not in _NOT_ENDED_REASONS:
            self._removed_instances[lease.id] = RemovedInstance(now, reason)
            if len(self._removed_instances) > MAX_ENDED_LEASES:
                _remove_oldest(self._removed_instances)
        lease.silent_count -= lease_entry.silent
        if ref in lease.down:
            lease.down -= {ref}
        self.groups.remove_entry(lease_entry)
        if not lease_entry.kind.is_checker:
            # Removing a check result does not count as an event for the instance.
            self._record_entry_event(lease_entry, reason)
        if self._is_own_replicated(lease):
            changes = self._pending_write_of(lease)
            changes.put.pop(ref, None)
            changes.drop[ref] = None
            changes.reason = reason.value

    def _remove_group_entries(
        self, key: GroupKey, reason: EventReason, now: float, *, any_replica: bool
    ) -> None:
        """Remove a group's ephemeral entries.

        Entries owned by other replicas are removed only if they are orphans or ``any_replica`` is true.
        """
        group = self.groups.get(key)
        for lease_entry in group.entries if group else ():
            lease = self._leases[lease_entry.lease]
            own = lease.origin == self.ordinal
            if not (own or any_replica or lease.orphan) or not lease.expires:
                continue  # never remove persistent instances or their check results
            self._remove_lease_entry(lease, lease_entry, reason, now)
            if own and not lease.has_entries and lease.holder is None:
                self._remove_lease(lease, reason, now)

    def _apply_pod_records(self, records: Iterable[PodRecord], now: float) -> None:
        new_records = []
        for record in records:
            at = now - record.age
            if not record.fenced:
                if self.pods.mark_pod_terminating(record.uid, at):
                    new_records.append(record)
                    self._remove_group_entries(record.uid, EventReason.POD_CLOSED, now, any_replica=True)
                continue
            if not self.pods.fence_pod(record.uid, at, tuple(record.ips)):
                continue
            new_records.append(record)
            self._remove_group_entries(record.uid, EventReason.POD_FENCED, now, any_replica=True)
            # Fence the addresses only for a recent record, because they may have been reassigned since.
            if record.age <= self.timings.remove_after:
                for ip in record.ips:
                    self._fence_address(ip, now)
        if new_records:
            self._events.append(PodsEnded(tuple(new_records)))

    def _fence_address(self, ip: str, now: float) -> None:
        groups = self.groups.groups_at_address(ip)
        # Leave the address alone if another pod is already using it.
        if not any(is_pod_group(key) for key in groups):
            for key in groups:
                self._remove_group_entries(key, EventReason.ADDRESS_FENCED, now, any_replica=False)

    def _remove_older_operators(self, lease: Lease, now: float) -> None:
        """Remove the leases of earlier operators once this operator has sent its complete state.

        A lease with the same epoch is removed only if it is detached and owned by this replica. Otherwise,
        two replicas could each remove the other's lease.
        """
        self._synced_epoch = max(self._synced_epoch, lease.epoch)
        for other in [o for o in self._leases.values() if o.kind is LeaseKind.OPERATOR and o is not lease]:
            left = other.epoch == lease.epoch and other.origin == self.ordinal and other.holder is None
            if other.epoch < lease.epoch or left:
                self._end_lease(other, EventReason.SUPERSEDED, now)

    def _record_lease_heartbeat(self, lease: Lease, now: float) -> None:
        lease.last_heartbeat = now
        lease.protected = False
        if lease.silent_count:
            for lease_entry in lease.entries.values():
                if lease_entry.silent:
                    self._mark_entry_recovered(lease, lease_entry)
            # The timer is currently set for removal, but the lease could now become unhealthy again sooner.
            self._schedule_expiry(lease)

    def _silence_factor_of(self, lease: Lease) -> float:
        return self._http_silence_factor if lease.kind.is_http else 1.0

    def _mark_entry_recovered(self, lease: Lease, lease_entry: LeaseEntry) -> None:
        lease_entry.silent = False
        lease.silent_count -= 1
        self._record_entry_change(lease, lease_entry, EventReason.RECOVERED)

    def _set_entry_down(self, lease: Lease, lease_entry: LeaseEntry, *, down: bool) -> None:
        if lease_entry.down != down:
            lease_entry.down = down
            lease_entry.proven = True
            reason = EventReason.APPLICATION_DOWN if down else EventReason.APPLICATION_UP
            self._record_entry_change(lease, lease_entry, reason)

    def _schedule_expiry(self, lease: Lease, entries: Iterable[LeaseEntry] | None = None) -> None:
        if lease.origin == self.ordinal and lease.expires:
            chosen = lease.entries.values() if entries is None else entries
            deadline = lease.next_deadline(chosen)
            if deadline is not None:
                self._events.append(LeaseDeadline(lease.id, deadline))

    def _record_entry_change(self, lease: Lease, lease_entry: LeaseEntry, reason: EventReason) -> None:
        self._record_entry_event(lease_entry, reason)
        self._mark_entry_changed(lease, lease_entry.ref)

    def _record_entry_event(self, lease_entry: LeaseEntry, reason: EventReason) -> None:
        self._emit_entry_event(lease_entry, reason)
        self.groups.schedule_merge(lease_entry.ref)

    def _emit_entry_event(self, lease_entry: LeaseEntry, reason: EventReason) -> None:
        ref = lease_entry.ref
        self._events.append(EntryEvent(ref.service_key, ref, lease_entry.lease, reason))

    def _is_own_replicated(self, lease: Lease) -> bool:
        return lease.origin == self.ordinal and lease.kind.replicated

    def _pending_write_of(self, lease: Lease) -> _PendingLeaseWrite:
        changes = self._pending_writes.get(lease.id)
        if changes is None:
            changes = self._pending_writes[lease.id] = _PendingLeaseWrite()
        return changes

    def _mark_entry_changed(self, lease: Lease, ref: EntryRef) -> None:
        if self._is_own_replicated(lease):
            changes = self._pending_write_of(lease)
            if changes.drop:
                changes.drop.pop(ref, None)
            if not changes.whole:
                changes.put[ref] = None

    def _commit_command(self, now: float) -> None:
        """Update the instance lists and emit the events for subscribers, replicas, and snapshots."""
        if self._new_groups or self.groups.pending_merges:
            self._update_services(now)
        if self._pending_writes:
            changed, self._pending_writes = self._pending_writes, {}
            for id_, changes in changed.items():
                lease = self._leases[id_]
                lease.n += 1
                put: Iterable[EntryRef] = lease.entries if changes.whole else changes.put
                write = make_lease_write(
                    lease,
                    put=[make_entry_record(lease.entries[ref]) for ref in put],
                    drop=list(changes.drop),
                    whole=changes.whole,
                    reason=changes.reason,
                )
                self._events.append(LeaseWritten(write))

    def _update_services(self, now: float) -> None:
        put: dict[ServiceKey, list[Instance]] = {}
        drop: dict[ServiceKey, list[InstanceKey]] = {}
        for before, after in self._changed_listings(now):
            if not before:
                for one in after:
                    put.setdefault(one.service, []).append(one.instance)
                continue
            former = {(one.service, one.instance.key): one.instance for one in before}
            for one in after:
                if former.pop((one.service, one.instance.key), None) != one.instance:
                    put.setdefault(one.service, []).append(one.instance)
            for service, key in former:
                drop.setdefault(service, []).append(key)
        for service, instances in put.items():
            self._update_service(service, instances, drop.pop(service, ()), now)
        for service, keys in drop.items():
            self._update_service(service, (), keys, now)

    def _changed_listings(self, now: float) -> Iterator[tuple[ListedInstances, ListedInstances]]:
        new_groups, self._new_groups = self._new_groups, {}
        for key in new_groups.keys() & self.groups.pending_merges.keys():
            # Another entry joined this new group in the same command. Discard the fast path's result, which
            # was never published, and merge the group normally.
            del new_groups[key]
            self.groups.clear_listed(key)
        for listed in new_groups.values():
            yield (), listed
        yield from self.groups.merge_pending(now, self.durable_records.apply_overrides)

    def _update_service(
        self, service_key: ServiceKey, put: Sequence[Instance], drop: Sequence[InstanceKey], now: float
    ) -> None:
        services = self.services
        service = services.get(service_key)
        if service is None:
            service = services.add_service(service_key, now)
        old_count = len(service.instances)
        for instance in put:
            service.put_instance(instance)
        for key in drop:
            service.remove_instance(key)
        services.mark_service_changed(service, len(service.instances) - old_count)
        self._last_version += 1
        change = ServiceChanged(service_key, service.version, self._last_version, tuple(put), tuple(drop))
        keys = (*map(_get_key, put), *drop)
        service.log_change(self._last_version, keys[0] if len(keys) == 1 else keys, now)
        if not service.instances:
            self._empty_services[service_key] = None
        self._events.append(change)


@lru_cache(maxsize=1024)
def _parse_timeout(milliseconds: str, minimum: float) -> float:
    """Convert a validated string of milliseconds to seconds. Caching lets instances share the float."""
    return max(int(milliseconds) / 1000, minimum)


def _remove_oldest(memory: dict[K, Any]) -> None:
    """Evict the oldest 1% of the keys.

    Evicting one key at a time would be slow, because fetching a dictionary's first key scans past all deleted
    slots.
    """
    for key in list(islice(memory, MAX_ENDED_LEASES // 100)):
        del memory[key]

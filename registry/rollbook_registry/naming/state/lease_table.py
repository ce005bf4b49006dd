"""The index of leases, and the operations that start, take over, renew, and end a lease."""

import dataclasses
from collections.abc import Iterable, Iterator
from itertools import batched

from rollbook.errors import Problem
from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.naming.model.events import (
    Event,
    EventReason,
    LeaseChanged,
    LeaseDeadline,
    LeaseWritten,
)
from rollbook_registry.naming.model.leases import (
    Lease,
    LeaseEntry,
    LeaseKind,
    LeaseWrite,
    make_entry_record,
    make_lease_write,
)
from rollbook_registry.naming.state.ended_leases import EndedLease, EndedLeases
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.instance_lists import InstanceLists
from rollbook_registry.naming.state.pending_writes import PendingWrites


@dataclasses.dataclass(eq=False, repr=False)
class LeaseTable:
    """Owns every lease that this replica knows, including the copies of other replicas' leases.

    A lease's ``origin`` is the replica that owns it. Only the owner schedules its expiry and replicates its
    writes, so a replica must call :meth:`acquire_lease` before it writes to another replica's lease on behalf
    of a client. Acquiring a lease starts a higher term, which lets replicas and commands recognize outdated
    writes and heartbeats. A lease that is created again continues from its last term, as long as
    `EndedLeases` remembers it.

    Changes accumulate until :meth:`commit_command` merges the affected groups and emits the events for
    subscribers, replicas, and snapshots. Subscribers therefore never see the intermediate states of a
    command, and a command that changes many entries of a service produces only one new version.
    """

    ordinal: int
    _events: list[Event]
    _groups: EntryGroups
    _ended_leases: EndedLeases
    _pending_writes: PendingWrites
    _instance_lists: InstanceLists
    _entries: EntryTable

    def __post_init__(self) -> None:
        self.by_id: dict[LeaseId, Lease] = {}
        self._operator_ids: list[LeaseId] = []

    def add_lease(self, lease: Lease) -> Lease:
        self.by_id[lease.id] = lease
        if lease.kind.is_operator:
            self._operator_ids = [*{other.id for other in self.list_operator_leases()} | {lease.id}]
        return lease

    def list_operator_leases(self) -> list[Lease]:
        leases = map(self.by_id.get, self._operator_ids)
        return [lease for lease in leases if lease is not None and lease.kind.is_operator]

    def own_lease_ids(self) -> Iterator[LeaseId]:
        """Yield the IDs of the leases that this replica owns and replicates to its peers."""
        for lease in self.by_id.values():
            if lease.origin == self.ordinal and lease.kind.replicated:
                yield lease.id

    def split_lease_writes(self, max_entries: int = ITEMS_PER_STEP) -> Iterator[tuple[int, LeaseWrite]]:
        """Yield every replicated lease with its owner's ordinal, in pieces of up to ``max_entries`` entries.

        The catalog can change during iteration. Each piece carries the version that its lease had when the
        piece was built, and leases created after iteration began may be missing.
        """
        for id_ in list(self.by_id):
            first = self.by_id.get(id_)
            if first is None or not first.kind.replicated:
                continue
            entries = first.entries
            if len(entries) <= max_entries:
                yield first.origin, make_lease_write(first, put=[*map(make_entry_record, entries.values())])
                continue
            refs = list(entries)
            for batch in batched(refs, max_entries, strict=False):
                # Look the lease up again, because it may have ended since the previous piece.
                lease = self.by_id.get(id_)
                if lease is None or not lease.kind.replicated:
                    break
                chosen = [lease.entries[ref] for ref in batch if ref in lease.entries]
                yield (lease.origin, make_lease_write(lease, put=[make_entry_record(one) for one in chosen]))

    def acquire_lease(self, id_: LeaseId, *, kind: LeaseKind, term: int, epoch: int, now: float) -> Lease:
        """Start a new term for a lease, creating it or taking it over from another replica if necessary."""
        lease = self.by_id.get(id_)
        if lease is None:
            ended_term = self._ended_leases.forget_lease(id_)
            lease = self.add_lease(Lease(id_, kind, self.ordinal, ended_term, epoch, now))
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
            self.set_orphaned(lease, orphan=False)
            for lease_entry in lease.entries.values():
                lease_entry.last_heartbeat = now
            self.schedule_expiry(lease)
        lease.term = max(lease.term, term) + 1
        # Send a full write, because peers may not have the record from the previous term.
        self._pending_writes.schedule_write(lease).whole = True
        return lease

    def record_lease_heartbeat(self, lease: Lease, now: float) -> None:
        lease.last_heartbeat = now
        lease.protected = False
        if lease.silent_count:
            for lease_entry in lease.entries.values():
                if lease_entry.silent:
                    self._entries.mark_entry_recovered(lease, lease_entry)
            # The timer is currently set for removal, but the lease could now become unhealthy again sooner.
            self.schedule_expiry(lease)

    def schedule_expiry(self, lease: Lease, entries: Iterable[LeaseEntry] | None = None) -> None:
        if lease.origin == self.ordinal and lease.kind.expires:
            chosen = lease.entries.values() if entries is None else entries
            deadline = lease.next_deadline(chosen)
            if deadline is not None:
                self._events.append(LeaseDeadline(lease.id, deadline))

    def set_orphaned(self, lease: Lease, *, orphan: bool) -> None:
        lease.orphan = orphan
        for lease_entry in lease.entries.values():
            lease_entry.orphan = orphan
            self._groups.schedule_shared_merge(lease_entry)

    def resume_lease_expiry(self, lease: Lease, now: float) -> None:
        self.set_orphaned(lease, orphan=False)
        # A reconnection grace period sets `last_heartbeat` to a future time. Do not shorten that period.
        lease.last_heartbeat = max(lease.last_heartbeat, now)
        self.schedule_expiry(lease)

    def end_lease(self, lease: Lease, reason: EventReason, now: float) -> None:
        for lease_entry in list(lease.entries.values()):
            self._entries.remove_lease_entry(lease, lease_entry, reason, now)
        self.remove_lease(lease, reason, now)

    def remove_lease(
        self, lease: Lease, reason: EventReason, now: float, deregistered_order: int = 0
    ) -> None:
        """Remove a lease and remember that it has ended.

        Pass ``deregistered_order`` if a plain HTTP client's instance was deregistered without recording
        the removal in `EndedLeases`.
        """
        del self.by_id[lease.id]
        instance_reason: EventReason | None = None
        if deregistered_order:
            instance_reason = reason
        elif removed := self._ended_leases.removed_instances.pop(lease.id, None):
            instance_reason, deregistered_order = removed.reason, removed.deregistered_order
        self._ended_leases.remember_ended_lease(
            lease.id, EndedLease(now, instance_reason, deregistered_order, lease.term, lease.owner)
        )
        if lease.origin == self.ordinal and lease.kind.replicated:
            self._pending_writes.by_lease.pop(lease.id, None)
            lease.n += 1
            end = make_lease_write(
                lease, ended=True, reason=str(reason), deregistered_order=deregistered_order
            )
            self._events.append(LeaseWritten(end))
        self._events.append(LeaseChanged(lease.id, lease.term, reason))

    def commit_command(self, now: float) -> None:
        """Update the instance lists and emit the events for subscribers, replicas, and snapshots."""
        if self._instance_lists.new_groups or self._groups.pending_merges:
            self._instance_lists.update_services(now)
        if self._pending_writes.by_lease:
            self._pending_writes.emit_writes(self.by_id)

"""Collects a command's changes to this replica's leases into one write per lease for peers and snapshots."""

from collections.abc import Iterable, Mapping

import msgspec

from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.model.events import Event, EventReason, LeaseWritten
from rollbook_registry.naming.model.leases import Lease, make_entry_record, make_lease_write


class PendingLeaseWrite(msgspec.Struct, gc=False, eq=False):
    whole: bool = False
    put: dict[EntryRef, None] = {}
    drop: dict[EntryRef, None] = {}
    reason: str = ""


class PendingWrites:
    def __init__(self, ordinal: int, events: list[Event]) -> None:
        self._ordinal = ordinal
        self._events = events
        self.by_lease: dict[LeaseId, PendingLeaseWrite] = {}

    def schedule_write(self, lease: Lease) -> PendingLeaseWrite:
        """Schedule a write of the lease for the end of the command, and return its pending changes."""
        changes = self.by_lease.get(lease.id)
        if changes is None:
            changes = self.by_lease[lease.id] = PendingLeaseWrite()
        return changes

    def mark_entry_changed(self, lease: Lease, ref: EntryRef) -> None:
        if lease.origin == self._ordinal and lease.kind.replicated:
            changes = self.schedule_write(lease)
            if changes.drop:
                changes.drop.pop(ref, None)
            if not changes.whole:
                changes.put[ref] = None

    def mark_entry_dropped(self, lease: Lease, ref: EntryRef, reason: EventReason) -> None:
        if lease.origin == self._ordinal and lease.kind.replicated:
            changes = self.schedule_write(lease)
            changes.put.pop(ref, None)
            changes.drop[ref] = None
            changes.reason = str(reason)

    def emit_writes(self, leases: Mapping[LeaseId, Lease]) -> None:
        changed, self.by_lease = self.by_lease, {}
        for id_, changes in changed.items():
            lease = leases[id_]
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

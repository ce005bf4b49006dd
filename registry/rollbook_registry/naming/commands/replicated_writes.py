"""Applies the lease writes that other replicas send.

When two replicas claim the same lease, ``write_conflicts.py`` decides which one keeps it.
"""

import dataclasses
from collections.abc import Iterable
from enum import StrEnum
from typing import Final

import msgspec

from rollbook.model import EntryRef
from rollbook_registry.naming.commands.operator_leases import OperatorCommands
from rollbook_registry.naming.commands.registration_fast_path import SingleEntryCommands
from rollbook_registry.naming.commands.superseded_entries import SupersededEntries
from rollbook_registry.naming.model.events import Event, EventReason, LeaseChanged, LeaseWritten
from rollbook_registry.naming.model.fencing import EndedPods
from rollbook_registry.naming.model.leases import (
    YIELDED,
    EntryRecord,
    Lease,
    LeaseEntry,
    LeaseKind,
    LeaseWrite,
    make_lease_write,
)
from rollbook_registry.naming.model.write_conflicts import deregistration_wins, end_wins, write_wins
from rollbook_registry.naming.state.ended_leases import EndedLease, EndedLeases
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable
from rollbook_registry.naming.state.pending_writes import PendingWrites

DEREGISTRATION_GRACE: Final = 2.0
"""Seconds after a deregistration during which other replicas' writes cannot bring the instance back."""


class ReplicationResult(StrEnum):
    APPLIED = "taken"
    OUTDATED = "older"
    """A competing record of the lease takes precedence."""
    SUPERSEDED = "superseded"
    """The write belongs to an operator whose successor has already sent its complete state."""
    NEEDS_WHOLE = "needs_whole"
    """The write is a delta against a record that this replica does not have."""
    DEREGISTERED = "deregistered"
    """The instance has just been deregistered, so the origin is expected to end the lease too."""


@dataclasses.dataclass(eq=False, repr=False)
class ReplicatedWriteCommands:
    """Keeps this replica's copies of leases in step with their owners.

    The caller must pass each origin's writes in order, because writes from a lease's current owner are
    applied without comparing versions. Another replica can take the lease over only with a whole record. If
    this replica loses one of its own leases in that way, it announces the handover to its peers.

    Quotas are not checked here. The owner has already accepted the write, so rejecting it would only make the
    replicas disagree.
    """

    _events: list[Event]
    _groups: EntryGroups
    _pods: EndedPods
    _ended_leases: EndedLeases
    _pending_writes: PendingWrites
    _entries: EntryTable
    _leases: LeaseTable
    _superseded: SupersededEntries
    _operators: OperatorCommands
    _single_entries: SingleEntryCommands

    def apply_lease_writes(
        self, writes: Iterable[LeaseWrite], *, origin: int, now: float
    ) -> list[ReplicationResult]:
        """Apply the writes in order as a single command, so that each service changes at most once."""
        results = []
        for write in writes:
            if write.kind.is_http and self._was_just_deregistered(write, now):
                results.append(ReplicationResult.DEREGISTERED)
            else:
                results.append(self._apply_lease_write(write, origin, now))
        self._leases.commit_command(now)
        return results

    def _apply_lease_write(self, write: LeaseWrite, origin: int, now: float) -> ReplicationResult:
        lease = self._leases.by_id.get(write.id)
        if (
            lease is None
            and write.whole
            and (ref := self._single_entries.single_entry_ref(write)) is not None
        ):
            self._create_foreign_lease(write, ref, origin, now)
            return _APPLIED
        if self._operators.is_superseded_operator(write):
            return ReplicationResult.SUPERSEDED
        if write.ended:
            self._apply_lease_end(lease, write, origin, now)
            return ReplicationResult.APPLIED
        if not write.whole and (lease is None or lease.origin != origin):
            return ReplicationResult.NEEDS_WHOLE
        # Writes from the lease's owner arrive in order, so they need no version check.
        if lease is not None and lease.origin != origin and not write_wins(write, origin, lease):
            return ReplicationResult.OUTDATED
        self._accept_lease_write(lease, write, origin, now)
        return ReplicationResult.APPLIED

    def _was_just_deregistered(self, write: LeaseWrite, now: float) -> bool:
        """Return whether a write raced with the deregistration of its instance.

        This applies only during `DEREGISTRATION_GRACE`, because the origin may keep the lease. For example,
        a replica that restarts can reuse an ``order``.
        """
        if not write.put or write.id in self._leases.by_id:
            return False
        ended = self._ended_leases.find_ended_lease(write.id)
        if ended is None or not ended.deregistered_order or now >= ended.at + DEREGISTRATION_GRACE:
            return False
        return all(deregistration_wins(ended.deregistered_order, record) for record in write.put)

    def _create_foreign_lease(self, write: LeaseWrite, ref: EntryRef, origin: int, now: float) -> None:
        lease = self._leases.add_lease(Lease(write.id, write.kind, origin, write.term, write.epoch, now))
        lease.n, lease.owner, lease.attached = write.n, write.owner, write.attached
        self._single_entries.add_single_entry(lease, write.put[0], ref, EventReason.REGISTERED, now)

    def _accept_lease_write(self, lease: Lease | None, write: LeaseWrite, origin: int, now: float) -> None:
        if write.kind is LeaseKind.OPERATOR:
            self._operators.epoch = max(self._operators.epoch, write.epoch)
        if lease is not None and lease.origin == self._leases.ordinal:
            self._hand_over_lease(lease, write)
        if lease is None:
            lease = self._leases.add_lease(
                Lease(write.id, kind=write.kind, origin=origin, term=0, epoch=write.epoch, last_heartbeat=now)
            )
        complete = write.synced and not (lease.synced and lease.epoch == write.epoch)
        self._update_foreign_lease(lease, write, origin, now)
        if complete:
            self._operators.remove_older_operators(lease, now)

    def _apply_lease_end(self, lease: Lease | None, write: LeaseWrite, origin: int, now: float) -> None:
        # The end of a lease can arrive before the registration that it removed. Advance the order, so that
        # the next registration ranks after the deregistration and is not removed as well.
        self._entries.advance_order(write.deregistered_order)
        known = self._ended_leases.find_ended_lease(write.id)
        # The replica that took the lease over may already have ended it.
        later = known is None or known.term < (write.successor if write.yielded else write.term)
        if lease is None:
            if not write.yielded and (later or write.deregistered_order):
                # Remember that the lease ended, because replicas that have not heard yet may still send it.
                order = max(write.deregistered_order, known.deregistered_order if known else 0)
                instance_reason = EventReason.DEREGISTERED if write.deregistered_order else None
                self._ended_leases.remember_ended_lease(
                    write.id, EndedLease(now, instance_reason, order, write.term, write.owner)
                )
        elif lease.origin == origin and write.yielded and later and lease.has_entries:
            # Another replica has taken over the lease. Keep the instances until its record arrives.
            self._leases.set_orphaned(lease, orphan=True)
            lease.attached = False
        elif lease.origin == origin or end_wins(write, lease):
            if lease.origin == origin or write.term > lease.term:
                lease.term, lease.n = write.version
            lease.attached = False
            reason = _reason_of(write, EventReason.RELEASED)
            for lease_entry in list(lease.entries.values()):
                self._remove_foreign_entry(lease, lease_entry, write, reason, now)
            if not lease.has_entries:
                self._leases.remove_lease(lease, reason, now)

    def _hand_over_lease(self, lease: Lease, write: LeaseWrite) -> None:
        self._pending_writes.by_lease.pop(lease.id, None)
        lease.n += 1
        end = make_lease_write(lease, ended=True, reason=YIELDED)
        self._events.append(LeaseWritten(msgspec.structs.replace(end, successor=write.term)))
        self._events.append(LeaseChanged(lease.id, write.term, EventReason.YIELDED))
        lease.holder = None
        lease.protected = False

    def _update_foreign_lease(self, lease: Lease, write: LeaseWrite, origin: int, now: float) -> None:
        lease.origin = origin
        lease.term, lease.n = write.version
        lease.owner, lease.epoch, lease.synced = write.owner, write.epoch, write.synced
        lease.attached = write.attached
        if lease.orphan:
            self._leases.set_orphaned(lease, orphan=False)
        dropped = write.drop
        if write.whole:
            # A new lease has no entries to drop.
            wanted = {record.entry.ref for record in write.put} if lease.has_entries else ()
            dropped = [ref for ref in lease.entries if ref not in wanted]
        reason = _reason_of(write, EventReason.DEREGISTERED)
        new_entries = [
            self._update_foreign_entry(lease, record, now)
            for record in write.put
            if not record.entry.owner or record.entry.owner not in self._pods
        ]
        self._superseded.remove_superseded_entries(lease, new_entries, now)
        for ref in dropped:
            lease_entry = lease.find_entry(ref)
            if lease_entry is not None:
                self._remove_foreign_entry(lease, lease_entry, write, reason, now)

    def _remove_foreign_entry(
        self, lease: Lease, lease_entry: LeaseEntry, write: LeaseWrite, reason: EventReason, now: float
    ) -> None:
        """Remove an entry, or keep it as an orphan if its replacement has not arrived yet.

        The removal and the replacement can come from different replicas in either order. Waiting for the
        replacement prevents the instance from briefly disappearing.
        """
        if (
            not write.may_have_successor
            or lease_entry.kind.is_checker
            or self._superseded.has_successor(lease_entry)
        ):
            self._entries.remove_lease_entry(lease, lease_entry, reason, now, quietly=True)
            return
        lease_entry.orphan = True
        self._entries.awaiting_successor[lease.id, lease_entry.ref] = lease_entry
        self._groups.schedule_merge(lease_entry.ref)

    def _update_foreign_entry(self, lease: Lease, record: EntryRecord, now: float) -> LeaseEntry:
        ref = record.entry.ref
        old = lease.find_entry(ref)
        if old is not None:
            if old.silent != record.silent:
                self._entries.record_entry_event(
                    old, EventReason.SILENT if record.silent else EventReason.RECOVERED
                )
            if old.down != record.down:
                self._entries.record_entry_event(
                    old, EventReason.APPLICATION_DOWN if record.down else EventReason.APPLICATION_UP
                )
        lease_entry = self._entries.entry_from_record(lease, record, old, now)
        self._entries.store_entry(lease, lease_entry, old)
        return lease_entry


_APPLIED: Final = ReplicationResult.APPLIED
"""Alias for the hot path, because a module global is faster to look up than an enum member."""

_REASONS_BY_CODE = {reason.value: reason for reason in EventReason}


def _reason_of(write: LeaseWrite, default: EventReason) -> EventReason:
    """Return the write's reason, or ``default`` if it is unknown, as a newer replica's reason may be."""
    return _REASONS_BY_CODE.get(write.reason, default)

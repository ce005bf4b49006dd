"""Catalog commands that apply writes from other replicas and restore snapshots.

Only the replica that owns a lease writes to it, but two replicas can both claim a lease after its client
fails over. The record with the higher term wins. Ties go to a record that is not orphaned, then to one with
an attached session, and finally to the lower ordinal. The losing replica gives up the lease.

For plain HTTP clients, the later registration wins before terms are compared. During a network partition,
heartbeats alone can make replicas take over a lease repeatedly, so a higher term does not imply newer data.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Final

import msgspec

from rollbook_registry.naming.commands.single_entries import SingleEntryCommands
from rollbook_registry.naming.events import EventReason, LeaseChanged, LeaseWritten
from rollbook_registry.naming.leases import YIELDED, Lease, LeaseEntry, LeaseKind, make_lease_write
from rollbook_registry.naming.merge import ListedInstance
from rollbook_registry.naming.state.lease_table import EndedLease

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model import EntryRef
    from rollbook.model.identifiers import LeaseId
    from rollbook_registry.naming.leases import EntryRecord, LeaseWrite, PodRecord


class ReplicationResult(StrEnum):
    APPLIED = "taken"
    OUTDATED = "older"
    """A competing record of the lease takes precedence."""
    SUPERSEDED = "superseded"
    """The write belongs to an operator whose successor has already sent its complete state."""
    NEEDS_WHOLE = "needs_whole"
    """The write is a delta against a record that this replica does not have."""


class ReplicationCommands(SingleEntryCommands):
    def apply_lease_writes(
        self, writes: Iterable[LeaseWrite], *, origin: int, now: float
    ) -> list[ReplicationResult]:
        """Apply the writes in order as a single command, so that each service changes at most once."""
        results = [self._apply_lease_write(write, origin, now) for write in writes]
        self._commit_command(now)
        return results

    def apply_pod_records(self, records: Iterable[PodRecord], now: float) -> None:
        self._apply_pod_records(records, now)
        self._commit_command(now)

    def mark_replica_lost(self, origin: int, now: float) -> None:
        """Freeze a lost replica's leases in their last known state until their clients attach again."""
        for lease in self._foreign_leases(origin):
            if not lease.orphan:
                self._set_orphaned(lease, orphan=True)
                lease.attached = False
                self._events.append(LeaseChanged(lease.id, lease.term, EventReason.ORPHANED))
        self._commit_command(now)

    def mark_replica_back(self, origin: int, now: float) -> None:
        for lease in self._foreign_leases(origin):
            if lease.orphan:
                self._set_orphaned(lease, orphan=False)
                self._events.append(LeaseChanged(lease.id, lease.term, EventReason.ADOPTED))
        self._commit_command(now)

    def take_over_operators(self, origin: int, now: float) -> None:
        """Take over a lost replica's operator leases, so that they expire normally on this replica.

        All surviving replicas do this at about the same time, and conflict resolution picks one owner.
        """
        for lease in self._foreign_leases(origin):
            if lease.orphan and lease.kind.is_operator:
                self._acquire_lease(lease.id, kind=lease.kind, term=0, epoch=lease.epoch, now=now)
        self._commit_command(now)

    def suspend_session_expiry(self, now: float) -> None:
        """Suspend the expiry of session leases after an isolated replica has redirected its clients.

        The clients now send their heartbeats to replicas that this one cannot reach, so missed heartbeats do
        not indicate a failure.
        """
        for lease in self._leases.values():
            if lease.origin == self.ordinal and lease.expires and lease.kind is not LeaseKind.HTTP:
                self._set_orphaned(lease, orphan=True)
        self._commit_command(now)

    def resume_session_expiry(self, now: float) -> None:
        """Resume the expiry of session leases once the other replicas are reachable again."""
        for lease in self._leases.values():
            if lease.origin == self.ordinal and lease.orphan:
                self._resume_lease_expiry(lease, now)
        self._commit_command(now)

    def set_http_silence_factor(self, factor: float) -> None:
        """Scale the timeouts of plain HTTP clients, whose heartbeats may be going to an unreachable peer."""
        self._http_silence_factor = factor

    def hide_leases(self, ids: Iterable[LeaseId], *, origin: int, now: float) -> None:
        """Remove the leases of a replica that has been lost for too long.

        The leases are not recorded as ended, because the replica may still return with them.
        """
        for id_ in ids:
            lease = self._leases.get(id_)
            if lease is not None and lease.origin == origin != self.ordinal:
                for lease_entry in list(lease.entries.values()):
                    self._remove_lease_entry(lease, lease_entry, EventReason.HIDDEN, now)
                del self._leases[id_]
                self._events.append(LeaseChanged(id_, lease.term, EventReason.HIDDEN))
        self._commit_command(now)

    def restore_leases(
        self, writes: Iterable[tuple[int, LeaseWrite]], pods: Iterable[PodRecord], now: float
    ) -> None:
        """Load a snapshot or a peer's copy of the catalog, giving every lease a full new timeout.

        This replica's own leases wait for their clients to reconnect. All other leases remain orphans until
        their owners send them again.
        """
        self._apply_pod_records(pods, now)
        writes = list(writes)
        self._synced_epoch = max([self._synced_epoch, *(w.epoch for _, w in writes if w.synced)])
        for origin, write in writes:
            known = self._leases.get(write.id)
            if (
                known is not None and not _saved_write_wins(write, origin, known)
            ) or self._is_superseded_operator(write):
                continue
            if known is not None:
                self._discard_lease(known, EventReason.RESTORED, now)
            self._restore_lease(write, origin, now)
        self._commit_command(now)

    def remove_unclaimed_entries(self, origin: int, now: float) -> None:
        """Remove entries that still await a successor, now that all writes from their replica are in."""
        if not self._awaiting_successor:
            return
        for lease_entry in list(self._awaiting_successor.values()):
            lease = self._leases[lease_entry.lease]
            if lease.origin == origin:
                self._remove_superseded_entry(lease, lease_entry, now)
        self._commit_command(now)

    def end_overruled_leases(self, ids: Iterable[LeaseId], now: float) -> None:
        """End restored leases that a continuously running replica no longer has."""
        for id_ in ids:
            lease = self._leases.get(id_)
            if lease is not None and self._is_own_replicated(lease):
                self._end_lease(lease, EventReason.OVERRULED, now)
        self._commit_command(now)

    def foreign_lease_ids(self, origin: int) -> list[LeaseId]:
        return [lease.id for lease in self._foreign_leases(origin)]

    def _resume_lease_expiry(self, lease: Lease, now: float) -> None:
        self._set_orphaned(lease, orphan=False)
        lease.last_heartbeat = now
        self._schedule_expiry(lease)

    def _foreign_leases(self, origin: int) -> list[Lease]:
        if origin == self.ordinal:
            return []
        return [lease for lease in self._leases.values() if lease.origin == origin and lease.replicated]

    def _is_superseded_operator(self, write: LeaseWrite) -> bool:
        return write.kind is LeaseKind.OPERATOR and write.epoch < self._synced_epoch

    def _apply_lease_write(self, write: LeaseWrite, origin: int, now: float) -> ReplicationResult:
        lease = self._leases.get(write.id)
        if lease is None and write.whole and (ref := self._single_entry_ref(write)) is not None:
            self._create_foreign_lease(write, ref, origin, now)
            return _APPLIED
        if self._is_superseded_operator(write):
            return ReplicationResult.SUPERSEDED
        if write.ended:
            self._apply_lease_end(lease, write, origin, now)
            return ReplicationResult.APPLIED
        if not write.whole and (lease is None or lease.origin != origin):
            return ReplicationResult.NEEDS_WHOLE
        # Writes from the lease's owner arrive in order, so they need no version check.
        if lease is not None and lease.origin != origin and not _write_wins(write, origin, lease):
            return ReplicationResult.OUTDATED
        self._accept_lease_write(lease, write, origin, now)
        return ReplicationResult.APPLIED

    def _create_foreign_lease(self, write: LeaseWrite, ref: EntryRef, origin: int, now: float) -> None:
        lease = self._leases[write.id] = Lease(write.id, write.kind, origin, write.term, write.epoch, now)
        lease.n, lease.owner, lease.attached = write.n, write.owner, write.attached
        self._add_single_entry(lease, write.put[0], ref, EventReason.REGISTERED, now)

    def _single_entry_ref(self, write: LeaseWrite) -> EntryRef | None:
        """Return the ref of a new lease's only entry if it qualifies for ``_store_single_entry``.

        That fast path requires an entry without a pod, at an endpoint that no other publisher has registered.
        """
        if len(write.put) != 1 or write.ended or write.synced or not write.kind.is_publisher:
            return None
        entry = write.put[0].entry
        if entry.owner:
            return None
        ref = entry.ref
        return ref if ref not in self.groups else None

    def _add_single_entry(
        self, lease: Lease, record: EntryRecord, ref: EntryRef, new_reason: EventReason, now: float
    ) -> None:
        self._order = max(self._order, record.order)
        lease_entry = self._entry_from_record(lease, record, None, now)
        key = ref.service_key
        self._new_groups[ref] = (ListedInstance(key, self._store_single_entry(lease, lease_entry, key)),)
        self._emit_entry_event(lease_entry, new_reason)

    def _accept_lease_write(self, lease: Lease | None, write: LeaseWrite, origin: int, now: float) -> None:
        if write.kind is LeaseKind.OPERATOR:
            self._operator_epoch = max(self._operator_epoch, write.epoch)
        if lease is not None and lease.origin == self.ordinal:
            self._hand_over_lease(lease, write, origin)
        if lease is None:
            lease = self._leases[write.id] = Lease(
                write.id, kind=write.kind, origin=origin, term=0, epoch=write.epoch, last_heartbeat=now
            )
        complete = write.synced and not (lease.synced and lease.epoch == write.epoch)
        self._update_foreign_lease(lease, write, origin, now)
        if complete:
            self._remove_older_operators(lease, now)

    def _apply_lease_end(self, lease: Lease | None, write: LeaseWrite, origin: int, now: float) -> None:
        known = self._ended.get(self._ended_key(write.id))
        # The replica that took the lease over may already have ended it.
        later = known is None or known.term < (write.successor if write.yielded else write.term)
        if lease is None:
            if later and not write.yielded:
                # Remember that the lease ended, because replicas that have not heard yet may still send it.
                self._remember_ended_lease(write.id, EndedLease(now, None, write.term, write.owner))
        elif lease.origin == origin and write.yielded and later and lease.has_entries:
            # Another replica has taken over the lease. Keep the instances until its record arrives.
            self._set_orphaned(lease, orphan=True)
            lease.attached = False
        elif lease.origin == origin or (write.term > lease.term and not write.yielded):
            # The lease was ended by its owner, or by a replica that took it over in order to end it.
            lease.term, lease.n = write.version
            lease.attached = False
            reason = _reason_of(write, EventReason.RELEASED)
            for lease_entry in list(lease.entries.values()):
                self._remove_foreign_entry(lease, lease_entry, write, reason, now)
            if not lease.has_entries:
                self._remove_lease(lease, reason, now)

    def _hand_over_lease(self, lease: Lease, write: LeaseWrite, origin: int) -> None:
        self._pending_writes.pop(lease.id, None)
        lease.n += 1
        end = make_lease_write(lease, ended=True, reason=YIELDED)
        self._events.append(LeaseWritten(msgspec.structs.replace(end, successor=write.term)))
        self._events.append(LeaseChanged(lease.id, write.term, EventReason.YIELDED))
        lease.holder = None
        lease.origin = origin
        lease.protected = False

    def _update_foreign_lease(self, lease: Lease, write: LeaseWrite, origin: int, now: float) -> None:
        lease.origin = origin
        lease.term, lease.n = write.version
        lease.owner, lease.epoch, lease.synced = write.owner, write.epoch, write.synced
        lease.attached = write.attached
        if lease.orphan:
            self._set_orphaned(lease, orphan=False)
        dropped = write.drop
        if write.whole:
            # A new lease has no entries to drop.
            wanted = {record.entry.ref for record in write.put} if lease.has_entries else ()
            dropped = [ref for ref in lease.entries if ref not in wanted]
        reason = _reason_of(write, EventReason.DEREGISTERED)
        new_entries = [
            self._update_foreign_entry(lease, record, now)
            for record in write.put
            if not record.entry.owner or record.entry.owner not in self.pods
        ]
        self._remove_superseded_entries(lease, new_entries, now)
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
        if not write.may_have_successor or lease_entry.kind.is_checker or self._has_successor(lease_entry):
            self._remove_lease_entry(lease, lease_entry, reason, now)
            return
        lease_entry.orphan = True
        self._awaiting_successor[lease.id, lease_entry.ref] = lease_entry
        self.groups.schedule_merge(lease_entry.ref)

    def _has_successor(self, lease_entry: LeaseEntry) -> bool:
        return any(
            other.kind.is_operator == lease_entry.kind.is_operator and not other.kind.is_checker
            for other in self._competing_entries(lease_entry)
        )

    def _update_foreign_entry(self, lease: Lease, record: EntryRecord, now: float) -> LeaseEntry:
        ref = record.entry.ref
        old = lease.find_entry(ref)
        self._order = max(self._order, record.order)
        if old is not None:
            if old.silent != record.silent:
                self._record_entry_event(old, EventReason.SILENT if record.silent else EventReason.RECOVERED)
            if old.down != record.down:
                self._record_entry_event(
                    old, EventReason.APPLICATION_DOWN if record.down else EventReason.APPLICATION_UP
                )
        lease_entry = self._entry_from_record(lease, record, old, now)
        self._store_entry(lease, lease_entry, old)
        return lease_entry

    def _entry_from_record(
        self, lease: Lease, record: EntryRecord, old: LeaseEntry | None, now: float
    ) -> LeaseEntry:
        unhealthy_after, remove_after = self._silence_limits(lease, record.entry)
        entry = self._intern_entry(record.entry, old)
        return LeaseEntry(
            entry=entry,
            ref=old.ref if old is not None else entry.ref,
            lease=lease.id,
            kind=lease.kind,
            epoch=record.epoch,
            order=record.order,
            first_order=record.since,
            term=record.term,
            last_heartbeat=now,
            unhealthy_after=unhealthy_after,
            remove_after=remove_after,
            down=record.down,
            proven=record.proven,
            silent=record.silent,
            orphan=lease.orphan,
        )

    def _discard_lease(self, lease: Lease, reason: EventReason, now: float) -> None:
        for lease_entry in list(lease.entries.values()):
            self._remove_lease_entry(lease, lease_entry, reason, now)
        self._pending_writes.pop(lease.id, None)
        del self._leases[lease.id]

    def _restore_lease(self, write: LeaseWrite, origin: int, now: float) -> None:
        own = origin == self.ordinal
        lease = Lease(
            write.id, kind=write.kind, origin=origin, term=write.term, epoch=write.epoch, last_heartbeat=now
        )
        lease.n = write.n
        lease.owner, lease.synced = write.owner, write.synced
        lease.orphan = not own
        if own and write.kind is LeaseKind.CONNECTION:
            # Nacos gRPC clients can be slow to notice that their connection has broken.
            lease.last_heartbeat += self.timings.reconnection_grace
        if write.kind is LeaseKind.OPERATOR:
            self._operator_epoch = max(self._operator_epoch, write.epoch)
        self._leases[write.id] = lease
        if (first := self._single_entry_ref(write)) is not None:
            self._add_single_entry(lease, write.put[0], first, EventReason.RESTORED, now)
        else:
            self._restore_lease_entries(lease, write.put, now)
        if own and not lease.has_entries:
            self._remove_lease(lease, EventReason.RESTORED, now)
            return
        if own:
            self._pending_write_of(lease).whole = True
        self._events.append(LeaseChanged(lease.id, lease.term, EventReason.RESTORED))
        self._schedule_expiry(lease)

    def _restore_lease_entries(self, lease: Lease, records: Iterable[EntryRecord], now: float) -> None:
        for record in records:
            if not record.entry.owner or record.entry.owner not in self.pods:
                self._order = max(self._order, record.order)
                ref = record.entry.ref
                old = lease.find_entry(ref)
                self._store_entry(
                    lease, self._entry_from_record(lease, record, old, now), old, EventReason.RESTORED
                )


_APPLIED: Final = ReplicationResult.APPLIED
"""Alias for the hot path, because a module global is faster to look up than an enum member."""

_REASONS_BY_CODE = {reason.value: reason for reason in EventReason}


def _reason_of(write: LeaseWrite, default: EventReason) -> EventReason:
    """Return the write's reason, or ``default`` if it is unknown, as a newer replica's reason may be."""
    return _REASONS_BY_CODE.get(write.reason, default)


def _saved_write_wins(write: LeaseWrite, origin: int, lease: Lease) -> bool:
    """Return whether a saved record, which has no session attached, takes precedence over the lease."""
    if lease.origin == origin:
        return write.version > (lease.term, lease.n)
    return _write_wins(msgspec.structs.replace(write, attached=False), origin, lease)


def _write_wins(write: LeaseWrite, origin: int, lease: Lease) -> bool:
    attached = lease.holder is not None or lease.attached
    own_order = other_order = 0
    if lease.kind is LeaseKind.HTTP:
        own_order = max((h.order for h in lease.entries.values()), default=0)
        other_order = max((record.order for record in write.put), default=0)
    return (other_order, write.term, True, write.attached, -origin) > (
        own_order,
        lease.term,
        not lease.orphan,
        attached,
        -lease.origin,
    )

"""Commands that restore leases from a snapshot or from a peer's copy of the catalog after a restart."""

import dataclasses
from collections.abc import Iterable

from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.commands.operator_leases import OperatorCommands
from rollbook_registry.naming.commands.pod_removal import PodRemovalCommands
from rollbook_registry.naming.commands.registration_fast_path import SingleEntryCommands
from rollbook_registry.naming.model.events import Event, EventReason, LeaseChanged
from rollbook_registry.naming.model.fencing import EndedPods
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import EntryRecord, Lease, LeaseKind, LeaseWrite, PodRecord
from rollbook_registry.naming.model.write_conflicts import saved_write_wins
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable
from rollbook_registry.naming.state.pending_writes import PendingWrites


@dataclasses.dataclass(eq=False, repr=False)
class RestoreCommands:
    _timings: ExpiryTimings
    _events: list[Event]
    _pods: EndedPods
    _pending_writes: PendingWrites
    _entries: EntryTable
    _leases: LeaseTable
    _operators: OperatorCommands
    _single_entries: SingleEntryCommands
    _pod_removal: PodRemovalCommands

    def restore_leases(
        self, writes: Iterable[tuple[int, LeaseWrite]], pods: Iterable[PodRecord], now: float
    ) -> None:
        """Load a snapshot or a peer's copy of the catalog, giving every lease a full new timeout.

        This replica's own leases wait for their clients to reconnect. All other leases remain orphans until
        their owners send them again.
        """
        self._pod_removal.record_ended_pods(pods, now)
        writes = list(writes)
        self._operators.synced_epoch = max(
            [self._operators.synced_epoch, *(w.epoch for _, w in writes if w.synced)]
        )
        for origin, write in writes:
            known = self._leases.by_id.get(write.id)
            if (
                known is not None and not saved_write_wins(write, origin, known)
            ) or self._operators.is_superseded_operator(write):
                continue
            if known is not None:
                self._discard_lease(known, EventReason.RESTORED, now)
            self._restore_lease(write, origin, now)
        self._leases.commit_command(now)

    def extend_http_timeouts(self) -> None:
        """Give restored HTTP leases the grace period of gRPC clients, until their next heartbeat."""
        for lease in self._leases.by_id.values():
            if lease.kind.is_http:
                for lease_entry in lease.entries.values():
                    lease_entry.last_heartbeat += self._timings.reconnection_grace

    def end_overruled_leases(self, ids: Iterable[LeaseId], now: float) -> None:
        """End restored leases that a continuously running replica no longer has."""
        for id_ in ids:
            lease = self._leases.by_id.get(id_)
            if lease is not None and lease.origin == self._leases.ordinal and lease.kind.replicated:
                self._leases.end_lease(lease, EventReason.OVERRULED, now)
        self._leases.commit_command(now)

    def _discard_lease(self, lease: Lease, reason: EventReason, now: float) -> None:
        for lease_entry in list(lease.entries.values()):
            self._entries.remove_lease_entry(lease, lease_entry, reason, now)
        self._pending_writes.by_lease.pop(lease.id, None)
        del self._leases.by_id[lease.id]

    def _restore_lease(self, write: LeaseWrite, origin: int, now: float) -> None:
        own = origin == self._leases.ordinal
        lease = Lease(
            write.id, kind=write.kind, origin=origin, term=write.term, epoch=write.epoch, last_heartbeat=now
        )
        lease.n = write.n
        lease.owner, lease.synced = write.owner, write.synced
        lease.orphan = not own
        if own and write.kind is LeaseKind.CONNECTION:
            # Nacos gRPC clients can be slow to notice that their connection has broken.
            lease.last_heartbeat += self._timings.reconnection_grace
        if write.kind is LeaseKind.OPERATOR:
            self._operators.epoch = max(self._operators.epoch, write.epoch)
        self._leases.add_lease(lease)
        if (first := self._single_entries.single_entry_ref(write)) is not None:
            self._single_entries.add_single_entry(lease, write.put[0], first, EventReason.RESTORED, now)
        else:
            self._restore_lease_entries(lease, write.put, now)
        if own and not lease.has_entries:
            self._leases.remove_lease(lease, EventReason.RESTORED, now)
            return
        if own:
            self._pending_writes.schedule_write(lease).whole = True
        self._events.append(LeaseChanged(lease.id, lease.term, EventReason.RESTORED))
        self._leases.schedule_expiry(lease)

    def _restore_lease_entries(self, lease: Lease, records: Iterable[EntryRecord], now: float) -> None:
        for record in records:
            if not record.entry.owner or record.entry.owner not in self._pods:
                ref = record.entry.ref
                old = lease.find_entry(ref)
                self._entries.store_entry(
                    lease, self._entries.entry_from_record(lease, record, old, now), old, EventReason.RESTORED
                )

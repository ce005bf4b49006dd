"""The operations that add, change, and remove the entries of leases."""

import dataclasses
import sys
from typing import Final

from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook.protocol import describe_closed_port
from rollbook_common.kubernetes.pod_report_format import REPORT_SERVICE
from rollbook_registry.naming.model.events import EntryEvent, Event, EventReason, PodReported
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings, silence_limits
from rollbook_registry.naming.model.leases import EntryInterner, EntryRecord, Lease, LeaseEntry
from rollbook_registry.naming.model.merge import has_settled_readiness
from rollbook_registry.naming.model.shared_networks import SharedNetworks
from rollbook_registry.naming.state.ended_leases import EndedLeases
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.pending_writes import PendingWrites

_NOT_ENDED_REASONS: Final = {EventReason.HIDDEN, EventReason.RESTORED}
"""Removal reasons after which the instance may still exist, so its heartbeats are not rejected as late."""


@dataclasses.dataclass(eq=False, repr=False)
class EntryTable:
    """Keeps each entry in its lease and in its group at the same time.

    Expiry and replication find an entry through its lease, whereas merging finds it through its group.
    Storing or removing an entry here updates both, along with the lease's ``silent_count`` and ``down`` set.
    It also queues the event and records the change for replication, so that no command has to remember these
    steps.

    The table owns the counter that orders registrations. The counter also advances past the order of each
    replicated entry, so a registration ranks after all those that this replica has seen, without relying on
    synchronized clocks.
    """

    _timings: ExpiryTimings
    _events: list[Event]
    _groups: EntryGroups
    _ended_leases: EndedLeases
    _pending_writes: PendingWrites
    shared_networks: SharedNetworks

    def __post_init__(self) -> None:
        self.interner = EntryInterner()
        self.awaiting_successor: dict[tuple[LeaseId, EntryRef], LeaseEntry] = {}
        """Entries that their replica has removed, kept as orphans until their replacements arrive."""
        self._order = 0

    def register_entry(
        self, lease: Lease, entry: Entry, now: float, registrant: str = "", reported_ip: str | None = None
    ) -> LeaseEntry:
        """Store an entry. Only Nacos clients have a ``reported_ip``, which is empty if they report none."""
        old = lease.find_entry(entry.ref)
        interned = self._intern_entry(entry, old)
        lease_entry = self.make_lease_entry(lease, interned, interned.ref, old, now)
        # The instance still belongs to its pod if a script in that pod registers it again without the relay.
        if old is not None and registrant == entry.ip and old.relayed_pod:
            registrant = old.registrant
        lease_entry.registrant = registrant
        if reported_ip is not None and entry.namespace in self.shared_networks.by_namespace:
            lease_entry.private_to = self.shared_networks.find_private_addresses(
                entry, registrant, reported_ip
            )
        self.store_entry(lease, lease_entry, old)
        if old is not None and old.silent:
            self.record_entry_event(lease_entry, EventReason.RECOVERED)
        return lease_entry

    def make_lease_entry(
        self, lease: Lease, entry: Entry, ref: EntryRef, old: LeaseEntry | None, now: float
    ) -> LeaseEntry:
        self._order += 1
        unhealthy_after, remove_after = silence_limits(self._timings, lease, entry)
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
        if old is not None and old.port_closed and entry.alive is None:
            # A sidecar registers again when it reconnects, but only its heartbeats report closed ports.
            lease_entry.proven = lease_entry.port_closed = True
            lease_entry.failure = old.failure
        lease.owner = lease.owner or ("" if lease.kind.is_operator else entry.owner)
        return lease_entry

    def advance_order(self, order: int) -> None:
        """Rank all later registrations after the registration with the given ``order``."""
        self._order = max(self._order, order)

    def entry_from_record(
        self, lease: Lease, record: EntryRecord, old: LeaseEntry | None, now: float
    ) -> LeaseEntry:
        self._order = max(self._order, record.order)
        unhealthy_after, remove_after = silence_limits(self._timings, lease, record.entry)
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
            failure=record.failure,
            proven=record.proven,
            port_closed=record.port_closed,
            silent=record.silent,
            orphan=lease.orphan,
            registrant=sys.intern(record.registrant),
            private_to=record.private_to,
        )

    def _intern_entry(self, entry: Entry, old: LeaseEntry | None) -> Entry:
        return old.entry if old is not None and old.entry == entry else self.interner.intern_entry(entry)

    def store_entry(
        self,
        lease: Lease,
        lease_entry: LeaseEntry,
        old: LeaseEntry | None,
        new_reason: EventReason = EventReason.REGISTERED,
    ) -> None:
        ref = lease_entry.ref
        lease.silent_count += lease_entry.silent - (old is not None and old.silent)
        lease.put_entry(lease_entry)
        if self.awaiting_successor:
            self.awaiting_successor.pop((lease.id, ref), None)
        if lease_entry.down != (ref in lease.down):
            lease.down ^= {ref}
        self._groups.add_entry(lease_entry, old)
        if old is None and self._ended_leases.removed_instances:
            self._ended_leases.removed_instances.pop(lease.id, None)
        if lease_entry.kind.is_checker:
            if old is None or old.down != lease_entry.down:
                self.emit_entry_event(
                    lease_entry, EventReason.CHECK_FAILED if lease_entry.down else EventReason.CHECK_PASSED
                )
        elif old is None:
            self.emit_entry_event(lease_entry, new_reason)
        elif old.entry != lease_entry.entry:
            self.emit_entry_event(lease_entry, EventReason.UPDATED)
        self._pending_writes.mark_entry_changed(lease, ref)

    def remove_lease_entry(
        self, lease: Lease, lease_entry: LeaseEntry, reason: EventReason, now: float, *, quietly: bool = False
    ) -> None:
        """Remove an entry. Unless ``quietly`` is set, its publisher is asked to register again."""
        ref = lease_entry.ref
        lease.remove_entry(ref)
        if not quietly:
            lease.has_lost_entries = True
        if self.awaiting_successor:
            self.awaiting_successor.pop((lease.id, ref), None)
        if lease.kind.is_http and reason not in _NOT_ENDED_REASONS:
            self._ended_leases.remember_removed_instance(lease.id, reason, lease_entry.order, now)
        lease.silent_count -= lease_entry.silent
        if ref in lease.down:
            lease.down -= {ref}
        self._groups.remove_entry(lease_entry)
        if not lease_entry.kind.is_checker:
            # Removing a check result does not count as an event for the instance.
            self.emit_entry_event(lease_entry, reason)
        self._pending_writes.mark_entry_dropped(lease, ref, reason)

    def mark_entry_silent(self, lease: Lease, lease_entry: LeaseEntry) -> None:
        lease_entry.silent = True
        lease.silent_count += 1
        self.record_entry_change(lease, lease_entry, EventReason.SILENT)

    def mark_entry_recovered(self, lease: Lease, lease_entry: LeaseEntry) -> None:
        lease_entry.silent = False
        lease.silent_count -= 1
        self.record_entry_change(lease, lease_entry, EventReason.RECOVERED)

    def set_entry_down(self, lease: Lease, lease_entry: LeaseEntry, *, down: bool) -> None:
        if lease_entry.down != down:
            lease_entry.down = down
            lease_entry.failure = ""
            lease_entry.proven, lease_entry.port_closed = True, False
            reason = EventReason.APPLICATION_DOWN if down else EventReason.APPLICATION_UP
            self.record_entry_change(lease, lease_entry, reason)

    def record_failures(self, lease: Lease, failure: str, closed_ports: frozenset[int], now: float) -> None:
        """Record why a lease's entries are down. The reason is replicated but not pushed to subscribers."""
        for lease_entry in filter(None, map(lease.find_entry, lease.down)):
            is_closed = lease_entry.ref.port in closed_ports
            reason = describe_closed_port(lease_entry.ref.port) if is_closed else failure
            if lease_entry.failure != reason:
                lease_entry.failure = reason
                self._pending_writes.mark_entry_changed(lease, lease_entry.ref)
            self._update_closed_port(lease, lease_entry, now, is_closed=is_closed)

    def _update_closed_port(
        self, lease: Lease, lease_entry: LeaseEntry, now: float, *, is_closed: bool
    ) -> None:
        """Overrule the readiness probe for as long as a port stays closed after its pod became ready.

        A sidecar cannot tell a wrong port from a slow start, because it does not know when its pod is ready.
        """
        ref = lease_entry.ref
        if is_closed and not lease_entry.proven:
            if has_settled_readiness(ref, self._groups.get_entries(ref.owner), now):
                lease_entry.proven = lease_entry.port_closed = True
                self.record_entry_change(lease, lease_entry, EventReason.APPLICATION_DOWN)
        elif lease_entry.port_closed and not is_closed:
            # The port is in use but its check still fails, as it always does for UDP or behind a mesh proxy.
            lease_entry.proven = lease_entry.port_closed = False
            self.record_entry_change(lease, lease_entry, EventReason.APPLICATION_UP)

    def record_entry_change(self, lease: Lease, lease_entry: LeaseEntry, reason: EventReason) -> None:
        self.record_entry_event(lease_entry, reason)
        self._pending_writes.mark_entry_changed(lease, lease_entry.ref)

    def record_entry_event(self, lease_entry: LeaseEntry, reason: EventReason) -> None:
        self.emit_entry_event(lease_entry, reason)
        self._groups.schedule_merge(lease_entry.ref)

    def emit_entry_event(self, lease_entry: LeaseEntry, reason: EventReason) -> None:
        ref = lease_entry.ref
        if ref.service == REPORT_SERVICE and lease_entry.is_pod_report:
            self._events.append(PodReported(reason))
            return
        if lease_entry.private_to is not None and self._groups.is_private(lease_entry):
            # Emit no events for a private instance. Outage detection, the search for suspects, and staged
            # rollouts would treat them as evidence about the shared service.
            return
        self._events.append(EntryEvent(ref.service_key, ref, lease_entry.lease, reason))

"""Commands that freeze, resume, take over, or hide leases when replicas lose contact with each other.

``replication/core/quorum_and_lost_replicas.py`` decides when to run them.
"""

import dataclasses
import math
from collections.abc import Iterable

from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.commands.superseded_entries import SupersededEntries
from rollbook_registry.naming.model.events import Event, EventReason, LeaseChanged
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import Lease, LeaseKind
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable


@dataclasses.dataclass(eq=False, repr=False)
class OrphanCommands:
    """Catalog commands that handle a replica being lost or rejoining.

    Attributes:
        cut_off_at: The most recent time at which a partition kept this replica from regaining its quorum. It
            stops advancing when the replica redirects its clients.
    """

    _timings: ExpiryTimings
    _events: list[Event]
    _entries: EntryTable
    _leases: LeaseTable
    _superseded: SupersededEntries
    cut_off_at: float = -math.inf

    def mark_replica_lost(self, origin: int, now: float) -> None:
        """Freeze a lost replica's leases in their last known state until their clients attach again."""
        for lease in self._foreign_leases(origin):
            if not lease.orphan:
                self._leases.set_orphaned(lease, orphan=True)
                lease.attached = False
                self._events.append(LeaseChanged(lease.id, lease.term, EventReason.ORPHANED))
        self._leases.commit_command(now)

    def mark_replica_back(self, origin: int, now: float) -> None:
        for lease in self._foreign_leases(origin):
            if lease.orphan:
                self._leases.set_orphaned(lease, orphan=False)
                self._events.append(LeaseChanged(lease.id, lease.term, EventReason.ADOPTED))
                # The origin does not resend a lease that is unchanged since the snapshot, so remove the
                # entries that the lease supersedes now.
                self._superseded.remove_superseded_entries(lease, lease.entries.values(), now)
        self._leases.commit_command(now)

    def take_over_operators(self, origin: int, now: float) -> None:
        """Take over a lost replica's operator leases, so that they expire normally on this replica.

        All surviving replicas do this at about the same time, and conflict resolution picks one owner.
        """
        for lease in self._foreign_leases(origin):
            if lease.orphan and lease.kind.is_operator:
                self._leases.acquire_lease(lease.id, kind=lease.kind, term=0, epoch=lease.epoch, now=now)
        self._leases.commit_command(now)

    def silence_pod_reports(self, origin: int, now: float) -> None:
        """Take over the pod reports from a lost replica, and mark them as silent.

        These reports are no longer updated, so they would otherwise keep hiding pods that have become ready.
        """
        for lease in self._leases.list_operator_leases():
            if lease.origin != origin or not lease.orphan:
                continue
            reports = [e for e in lease.entries.values() if e.is_pod_report and not e.silent]
            if reports:
                self._leases.acquire_lease(lease.id, kind=lease.kind, term=0, epoch=lease.epoch, now=now)
            for report in reports:
                self._entries.mark_entry_silent(lease, report)
        self._leases.commit_command(now)

    def mark_cut_off(self, now: float) -> None:
        """Record that this replica is cut off, and give its Nacos gRPC clients time to register elsewhere.

        A client may leave during the partition, and its instances could become unhealthy before this replica
        sees the connection close. If the client stays, its next message ends the grace period.
        """
        self.cut_off_at = now
        for lease in self._leases.by_id.values():
            if lease.kind is LeaseKind.CONNECTION and lease.holder is not None:
                lease.last_heartbeat = now + self._timings.reconnection_grace

    def suspend_session_expiry(self, now: float) -> None:
        """Suspend the expiry of session leases after an isolated replica has redirected its clients.

        The clients now send their heartbeats to replicas that this one cannot reach, so missed heartbeats do
        not indicate a failure.
        """
        for lease in self._leases.by_id.values():
            if (
                lease.origin == self._leases.ordinal
                and lease.kind.expires
                and lease.kind is not LeaseKind.HTTP
            ):
                self._leases.set_orphaned(lease, orphan=True)
        self._leases.commit_command(now)

    def resume_session_expiry(self, now: float) -> None:
        """Resume the expiry of session leases once the other replicas are reachable again."""
        for lease in self._leases.by_id.values():
            if lease.origin == self._leases.ordinal and lease.orphan:
                self._leases.resume_lease_expiry(lease, now)
        self._leases.commit_command(now)

    def hide_leases(self, ids: Iterable[LeaseId], *, origin: int, now: float) -> None:
        """Remove the leases of a replica that has been lost for too long.

        The leases are not recorded as ended, because the replica may still return with them.
        """
        for id_ in ids:
            lease = self._leases.by_id.get(id_)
            if lease is not None and lease.origin == origin != self._leases.ordinal:
                for lease_entry in list(lease.entries.values()):
                    # A client that has registered again under another lease has not lost its instance.
                    has_moved = self._superseded.has_successor(lease_entry)
                    reason = EventReason.SUPERSEDED if has_moved else EventReason.HIDDEN
                    self._entries.remove_lease_entry(lease, lease_entry, reason, now)
                del self._leases.by_id[id_]
                self._events.append(LeaseChanged(id_, lease.term, EventReason.HIDDEN))
        self._leases.commit_command(now)

    def foreign_lease_ids(self, origin: int) -> list[LeaseId]:
        return [lease.id for lease in self._foreign_leases(origin)]

    def _foreign_leases(self, origin: int) -> list[Lease]:
        if origin == self._leases.ordinal:
            return []
        return [lease for lease in self._leases.by_id.values() if lease.origin == origin]

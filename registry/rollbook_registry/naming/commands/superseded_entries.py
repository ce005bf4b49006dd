"""Removes a disconnected publisher's entries once a newer publisher registers the same endpoints.

Otherwise, a restarted process would be registered twice until its previous lease expired.
"""

from collections.abc import Iterable, Iterator

from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import Lease, LeaseEntry
from rollbook_registry.naming.model.merge import GroupKey, group_key
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable


class SupersededEntries:
    def __init__(self, groups: EntryGroups, entries: EntryTable, leases: LeaseTable) -> None:
        self._groups = groups
        self._entries = entries
        self._leases = leases

    def remove_superseded_entries(self, lease: Lease, new_entries: Iterable[LeaseEntry], now: float) -> None:
        """Remove entries that an earlier, now disconnected process registered at the same endpoints.

        Each replica does this for the leases that it owns. An unverified entry never supersedes a relayed
        entry.
        """
        if not lease.kind.is_publisher:
            return
        newest: dict[GroupKey, dict[tuple[str, int], LeaseEntry]] = {}
        for lease_entry in new_entries:
            key = group_key(lease_entry.ref)
            if len(self._groups.get_entries(key)) > 1:
                at = lease_entry.entry.ip, lease_entry.entry.port
                successors = newest.setdefault(key, {})
                if at not in successors or successors[at].order < lease_entry.order:
                    successors[at] = lease_entry
        for key, successors in newest.items():
            for other in self._groups.get_entries(key):
                successor = successors.get((other.entry.ip, other.entry.port))
                if successor is None or other.lease == lease.id or not other.kind.has_connection:
                    continue
                if other.order >= successor.order or not successor.can_replace(other):
                    continue
                former = self._leases.by_id[other.lease]
                own = former.holder is None and former.origin == self._leases.ordinal
                if own or (other.lease, other.ref) in self._entries.awaiting_successor:
                    self._remove_superseded_entry(former, other, now)

    def remove_outdated_entries(self, lease: Lease, now: float) -> bool:
        """Remove the lease's entries that newer publishers have replaced. Return whether it had any."""
        outdated = [
            e
            for e in lease.entries.values()
            if any(o.order > e.order and o.kind.has_connection for o in self._competing_entries(e))
        ]
        for lease_entry in outdated:
            self._entries.remove_lease_entry(lease, lease_entry, EventReason.SUPERSEDED, now)
        return bool(outdated)

    def remove_entries_of_moved_clients(self, ids: Iterable[LeaseId], now: float) -> None:
        """Remove the entries of restored leases that were superseded before this replica restored them."""
        for id_ in ids:
            lease = self._leases.by_id.get(id_)
            if lease is None or lease.origin != self._leases.ordinal or lease.holder is not None:
                continue
            if (
                lease.kind.has_connection
                and self.remove_outdated_entries(lease, now)
                and not lease.has_entries
            ):
                self._leases.remove_lease(lease, EventReason.SUPERSEDED, now)
        self._leases.commit_command(now)

    def remove_unclaimed_entries(self, origin: int, now: float) -> None:
        """Remove entries that still await a successor after all writes from their replica have arrived."""
        if not self._entries.awaiting_successor:
            return
        for lease_entry in list(self._entries.awaiting_successor.values()):
            lease = self._leases.by_id[lease_entry.lease]
            if lease.origin == origin:
                self._remove_superseded_entry(lease, lease_entry, now)
        self._leases.commit_command(now)

    def has_successor(self, lease_entry: LeaseEntry) -> bool:
        return any(
            other.kind.is_operator == lease_entry.kind.is_operator and not other.kind.is_checker
            for other in self._competing_entries(lease_entry)
        )

    def _competing_entries(self, lease_entry: LeaseEntry) -> Iterator[LeaseEntry]:
        """Yield the entries of other leases that could replace this entry, excluding orphans."""
        for other in self._groups.get_entries(group_key(lease_entry.ref)):
            is_same = (other.entry.ip, other.entry.port) == (lease_entry.entry.ip, lease_entry.entry.port)
            if (
                is_same
                and other.lease != lease_entry.lease
                and not other.orphan
                and other.can_replace(lease_entry)
            ):
                yield other

    def _remove_superseded_entry(self, lease: Lease, lease_entry: LeaseEntry, now: float) -> None:
        self._entries.remove_lease_entry(lease, lease_entry, EventReason.SUPERSEDED, now)
        if not lease.has_entries:
            self._leases.remove_lease(lease, EventReason.SUPERSEDED, now)

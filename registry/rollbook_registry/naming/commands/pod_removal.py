"""Commands that remove the instances of terminating and fenced pods, which ``fencing.py`` then keeps out."""

import dataclasses
from collections.abc import Iterable

from rollbook.protocol import GonePod
from rollbook_registry.naming.model.events import Event, EventReason, PodsEnded
from rollbook_registry.naming.model.fencing import EndedPods
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import PodRecord
from rollbook_registry.naming.model.merge import GroupKey, is_pod_group
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable


@dataclasses.dataclass(eq=False, repr=False)
class PodRemovalCommands:
    _timings: ExpiryTimings
    _events: list[Event]
    _groups: EntryGroups
    _pods: EndedPods
    _entries: EntryTable
    _leases: LeaseTable

    def mark_pods_terminating(self, uids: Iterable[str], now: float) -> None:
        self.apply_pod_records([PodRecord(uid=uid) for uid in uids], now)

    def fence_pods(self, pods: Iterable[GonePod], now: float) -> None:
        self.apply_pod_records([PodRecord(uid=pod.uid, fenced=True, ips=pod.ips) for pod in pods], now)

    def apply_pod_records(self, records: Iterable[PodRecord], now: float) -> None:
        self.record_ended_pods(records, now)
        self._leases.commit_command(now)

    def record_ended_pods(self, records: Iterable[PodRecord], now: float) -> None:
        """Record the pods and remove their entries, as part of a command that the caller commits."""
        new_records = []
        for record in records:
            at = now - record.age
            if not record.fenced:
                if self._pods.mark_pod_terminating(record.uid, at):
                    new_records.append(record)
                    self._remove_group_entries(record.uid, EventReason.POD_CLOSED, now, any_replica=True)
                continue
            if not self._pods.fence_pod(record.uid, at, tuple(record.ips)):
                continue
            new_records.append(record)
            self._remove_group_entries(record.uid, EventReason.POD_FENCED, now, any_replica=True)
            # Fence the addresses only for a recent record, because they may have been reassigned since.
            if record.age <= self._timings.remove_after:
                for ip in record.ips:
                    self._fence_address(ip, now)
        if new_records:
            self._events.append(PodsEnded(tuple(new_records)))

    def _fence_address(self, ip: str, now: float) -> None:
        groups = self._groups.groups_at_address(ip)
        # Leave the address alone if another pod is already using it.
        nacos_pod = self._groups.nacos_pods.find_pod_at(ip)
        if nacos_pod is not None and nacos_pod.uid not in self._pods:
            return
        if not any(is_pod_group(key) for key in groups):
            for key in groups:
                self._remove_group_entries(key, EventReason.ADDRESS_FENCED, now, any_replica=False)

    def _remove_group_entries(
        self, key: GroupKey, reason: EventReason, now: float, *, any_replica: bool
    ) -> None:
        """Remove a group's ephemeral entries.

        Entries owned by other replicas are removed only if they are orphans or ``any_replica`` is true.
        """
        for lease_entry in self._groups.get_entries(key):
            lease = self._leases.by_id[lease_entry.lease]
            own = lease.origin == self._leases.ordinal
            if not (own or any_replica or lease.orphan) or not lease.kind.expires:
                continue  # never remove persistent instances or their check results
            # The operator is the one that reports ended pods, so it has already dropped their entries.
            is_known = lease.kind.is_operator and is_pod_group(key)
            self._entries.remove_lease_entry(lease, lease_entry, reason, now, quietly=is_known)
            if own and not lease.has_entries and lease.holder is None:
                self._leases.remove_lease(lease, reason, now)

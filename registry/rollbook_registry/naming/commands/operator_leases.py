"""Rules for the operator's leases: which operator is current, and what happens when it falls silent.

Each operator has an epoch, and writes from an older epoch are rejected. An earlier operator's entries remain
until its successor has sent its complete state.
"""

from collections.abc import Mapping

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef
from rollbook.model.cluster_claim import CLAIM_NAMESPACE, read_operator_cluster
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import NO_REFS, Lease, LeaseKind, LeaseWrite
from rollbook_registry.naming.model.merge import group_key, is_refused_by_operator
from rollbook_registry.naming.state.durable_records import DurableRecords
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable


class OperatorCommands:
    def __init__(
        self, groups: EntryGroups, entries: EntryTable, leases: LeaseTable, records: DurableRecords
    ) -> None:
        self._records = records
        self._groups = groups
        self._entries = entries
        self._leases = leases
        self.epoch = 0
        """The highest epoch of any operator."""
        self.synced_epoch = -1
        """The highest epoch of an operator that has sent its complete state."""

    @property
    def has_operator(self) -> bool:
        """Whether an operator is reporting the state of Kubernetes, to this replica or to another one."""
        return any(o.holder is not None or o.attached for o in self._leases.list_operator_leases())

    def check_operator_cluster(self, lease: LeaseId) -> None:
        """Reject an operator from another cluster, whose epoch would otherwise displace the current one."""
        claim, cluster = self._records.namespaces.get(CLAIM_NAMESPACE), read_operator_cluster(lease)
        if claim is not None and cluster != claim.description:
            raise Problem(
                "forbidden",
                f"the registry serves another Kubernetes cluster ({claim.description}); give this cluster "
                "its own registry",
                field="cluster",
            )

    def check_operator_epoch(self, epoch: int) -> None:
        if epoch < self.epoch:
            raise Problem(
                "epoch_superseded",
                f"operator epoch {epoch} has been superseded by epoch {self.epoch}",
                field="epoch",
                accepted=f"at least {self.epoch}",
                limit=self.epoch,
            )

    def check_not_refused_by_operator(self, ref: EntryRef) -> None:
        if ref.owner and is_refused_by_operator(self._groups.get_entries(ref.owner), ref):
            raise Problem(
                "forbidden",
                "this pod is managed by the operator, and its manifest does not declare this instance",
            )

    def is_superseded_operator(self, write: LeaseWrite) -> bool:
        return write.kind is LeaseKind.OPERATOR and write.epoch < self.synced_epoch

    def remove_older_operators(self, lease: Lease, now: float) -> None:
        """Remove the leases of earlier operators once this operator has sent its complete state.

        A lease with the same epoch is removed only if it is detached and owned by this replica. Otherwise,
        two replicas could each remove the other's lease.
        """
        self.synced_epoch = max(self.synced_epoch, lease.epoch)
        for other in [
            o for o in self._leases.by_id.values() if o.kind is LeaseKind.OPERATOR and o is not lease
        ]:
            left = (
                other.epoch == lease.epoch and other.origin == self._leases.ordinal and other.holder is None
            )
            if other.epoch < lease.epoch or left:
                self._leases.end_lease(other, EventReason.SUPERSEDED, now)

    def unverified_entries(self) -> dict[EntryRef, Entry]:
        """Return the entries for pods without a sidecar whose operator has stopped sending heartbeats."""
        if not self.epoch:
            return {}
        return {
            lease_entry.ref: lease_entry.entry
            for lease in self._silent_operator_leases()
            for lease_entry in lease.entries.values()
            if lease_entry.silent and not lease_entry.entry.beats_required
        }

    def apply_reachability(self, reachable: Mapping[EntryRef, bool], now: float) -> None:
        """Record the results of the registry's own probes of :meth:`unverified_entries`."""
        for ref, alive in reachable.items():
            # Find the entry through the pod's group to avoid scanning all leases.
            for lease_entry in self._groups.get_entries(group_key(ref)):
                lease = self._leases.by_id[lease_entry.lease]
                if (
                    lease_entry.ref == ref
                    and lease_entry.silent
                    and lease_entry.kind.is_operator
                    and lease.origin == self._leases.ordinal
                ):
                    self._entries.set_entry_down(lease, lease_entry, down=not alive)
                    lease.down = (lease.down - {ref} if alive else lease.down | {ref}) or NO_REFS
        self._leases.commit_command(now)

    def _silent_operator_leases(self) -> list[Lease]:
        return [
            lease
            for lease in self._leases.by_id.values()
            if lease.silent_count and lease.kind.is_operator and lease.origin == self._leases.ordinal
        ]

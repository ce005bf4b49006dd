"""Fast paths for the common case of an entry that shares neither its lease nor its endpoint.

Such an entry cannot conflict with another entry and needs no merging. The results must be identical to those
of the general code in ``state/``, and tests compare the two.
"""

import dataclasses

from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.identifiers import LeaseId
from rollbook_common.kubernetes.pod_report_format import REPORT_SERVICE
from rollbook_registry.naming.model.events import (
    EntryEvent,
    Event,
    EventReason,
    InstanceRegistered,
    LeaseWritten,
)
from rollbook_registry.naming.model.leases import (
    EntryRecord,
    Lease,
    LeaseEntry,
    LeaseKind,
    LeaseWrite,
    make_entry_record,
    make_lease_write,
)
from rollbook_registry.naming.model.merge import ListedInstance, group_key, make_instance
from rollbook_registry.naming.model.metadata_size import metadata_size
from rollbook_registry.naming.model.overrides import apply_override
from rollbook_registry.naming.model.services import ServiceIndex
from rollbook_registry.naming.state.durable_records import DurableRecords
from rollbook_registry.naming.state.effective_overrides import find_override
from rollbook_registry.naming.state.ended_leases import EndedLeases
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.instance_lists import InstanceLists
from rollbook_registry.naming.state.lease_table import LeaseTable


@dataclasses.dataclass(eq=False, repr=False)
class SingleEntryCommands:
    _events: list[Event]
    _services: ServiceIndex
    _groups: EntryGroups
    _durable_records: DurableRecords
    _ended_leases: EndedLeases
    _instance_lists: InstanceLists
    _entries: EntryTable
    _leases: LeaseTable
    has_replicas: bool

    def register_single_entry(
        self, id_: LeaseId, entry: Entry, ref: EntryRef, term: int, now: float, registrant: str
    ) -> int:
        """Create a plain HTTP client's lease with one interned entry, and return the lease's term."""
        term = max(self._ended_leases.forget_lease(id_), term) + 1
        lease = self._leases.by_id[id_] = Lease(id_, LeaseKind.HTTP, self._leases.ordinal, term, 0, now)
        lease.n = 1
        key, services = entry.service_key, self._services
        lease_entry = self._entries.make_lease_entry(lease, entry, ref, None, now)
        lease_entry.registrant = registrant
        put = (self._store_single_entry(lease, lease_entry),)
        service = services.get(key) or services.add_service(key)
        version = self._instance_lists.last_version = self._instance_lists.last_version + 1
        deadline = now + lease_entry.silence_limit
        self._events.append(InstanceRegistered(key, service.version, version, put, (), ref, id_, deadline))
        services.change_service(service, version, put, ())
        if self.has_replicas:
            self._events.append(
                LeaseWritten(make_lease_write(lease, put=[make_entry_record(lease_entry)], whole=True))
            )
        return lease.term

    def deregister_single_entry(self, id_: LeaseId, ref: EntryRef, now: float) -> bool:
        """Remove a plain HTTP client's instance, or return ``False`` if the fast path does not apply."""
        lease = self._leases.by_id.get(id_)
        if (
            lease is None
            or lease.kind is not LeaseKind.HTTP
            or lease.origin != self._leases.ordinal
            or ref.owner
        ):
            return False
        lease_entry = lease.find_entry(ref)
        instance = lease_entry.listed_alone if lease_entry is not None else None
        if lease_entry is None or instance is None:
            return False
        key = ref.service_key
        lease.remove_entry(ref)
        if self._entries.awaiting_successor:
            self._entries.awaiting_successor.pop((id_, ref), None)
        self._groups.remove_merged_entry(lease_entry)
        self._events.append(EntryEvent(key, lease_entry.ref, id_, EventReason.DEREGISTERED))
        self._leases.remove_lease(lease, EventReason.DEREGISTERED, now, deregistered_order=lease_entry.order)
        self._instance_lists.update_service(key, (), (instance.key,), now)
        return True

    def single_entry_ref(self, write: LeaseWrite) -> EntryRef | None:
        """Return the ref of a new lease's only entry if it qualifies for :meth:`add_single_entry`.

        That fast path requires an entry without a pod, at an endpoint that no other publisher has registered.
        """
        if len(write.put) != 1 or write.ended or write.synced or not write.kind.is_publisher:
            return None
        entry = write.put[0].entry
        if write.put[0].private_to is not None:
            return None
        if entry.owner or entry.service == REPORT_SERVICE or entry.ip in self._groups.nacos_pods.by_address:
            return None
        ref = entry.ref
        return ref if ref not in self._groups else None

    def add_single_entry(
        self, lease: Lease, record: EntryRecord, ref: EntryRef, new_reason: EventReason, now: float
    ) -> None:
        lease_entry = self._entries.entry_from_record(lease, record, None, now)
        key = ref.service_key
        self._instance_lists.new_groups[ref] = (
            ListedInstance(key, self._store_single_entry(lease, lease_entry)),
        )
        self._entries.emit_entry_event(lease_entry, new_reason)

    def _store_single_entry(self, lease: Lease, lease_entry: LeaseEntry) -> Instance:
        """Store the entry as ``EntryTable.store_entry`` would, and return the instance for its service."""
        lease.put_entry(lease_entry)
        if lease_entry.silent:
            lease.silent_count = 1
        if lease_entry.down:
            lease.down = frozenset((lease_entry.ref,))
        if self._ended_leases.removed_instances:
            self._ended_leases.removed_instances.pop(lease.id, None)
        instance = make_instance(lease_entry, alive=lease_entry.alive)
        self._groups.add_merged_entry(lease_entry, instance)
        records, ref = self._durable_records, lease_entry.ref
        if records.overrides and (override := find_override(self._groups, records, ref)):
            instance = lease_entry.listed_alone = apply_override(instance, override)
            if instance.metadata is not lease_entry.entry.metadata:
                added = metadata_size(instance.metadata) - metadata_size(lease_entry.entry.metadata)
                self._groups.exclude_override_size(group_key(ref), added)
        return instance

"""Fast paths for the common case of an entry that shares neither its lease nor its endpoint.

Such an entry cannot conflict with another entry and needs no merging. The results must be identical to those
of the general code in ``state.py``, and tests compare the two.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rollbook_registry.naming.events import EntryEvent, EventReason, InstanceRegistered, LeaseWritten
from rollbook_registry.naming.leases import LeaseKind, make_entry_record, make_lease_write
from rollbook_registry.naming.merge import make_instance
from rollbook_registry.naming.state.lease_table import CatalogState, RemovedInstance

if TYPE_CHECKING:
    from rollbook.model import Entry, EntryRef, Instance
    from rollbook.model.identifiers import LeaseId, ServiceKey
    from rollbook_registry.naming.leases import Lease, LeaseEntry

# Alias these members because enum lookups are slow in Python 3.11.
_HTTP: Final = LeaseKind.HTTP
_DEREGISTERED: Final = EventReason.DEREGISTERED


class SingleEntryCommands(CatalogState):
    def _register_single_entry(self, id_: LeaseId, entry: Entry, ref: EntryRef, term: int, now: float) -> int:
        """Create a plain HTTP client's lease with one interned entry, and return the lease's term."""
        lease = self._create_lease(id_, _HTTP, 0, now)
        lease.term = max(lease.term, term) + 1
        lease.n = 1
        key, services = entry.service_key, self.services
        lease_entry = self._make_lease_entry(lease, entry, ref, None, now)
        instance = self._store_single_entry(lease, lease_entry, key)
        service = services.get(key) or services.add_service(key, now)
        service.put_instance(instance)
        services.mark_service_changed(service, 1)
        self._last_version += 1
        deadline = now + lease_entry.silence_limit
        self._events.append(
            InstanceRegistered(key, service.version, self._last_version, (instance,), (), ref, id_, deadline)
        )
        service.log_change(self._last_version, instance.key, now)
        if self.has_replicas:
            self._events.append(
                LeaseWritten(make_lease_write(lease, put=[make_entry_record(lease_entry)], whole=True))
            )
        return lease.term

    def _store_single_entry(self, lease: Lease, lease_entry: LeaseEntry, key: ServiceKey) -> Instance:
        """Store the entry as ``_store_entry`` would, and return the instance to add to its service."""
        lease.put_entry(lease_entry)
        if lease_entry.silent:
            lease.silent_count = 1
        if lease_entry.down:
            lease.down = frozenset((lease_entry.ref,))
        if self._removed_instances:
            self._removed_instances.pop(lease.id, None)
        instance = make_instance(lease_entry, alive=lease_entry.alive)
        if self.durable_records.overrides:
            instance = self.durable_records.override_instance(key, instance)
        self.groups.add_merged_entry(lease_entry, instance)
        return instance

    def deregister_single_entry(self, id_: LeaseId, ref: EntryRef, now: float) -> bool:
        """Remove a plain HTTP client's instance, or return ``False`` if the fast path does not apply."""
        lease = self._leases.get(id_)
        if lease is None or lease.kind is not _HTTP or lease.origin != self.ordinal or ref.owner:
            return False
        lease_entry = lease.find_entry(ref)
        instance = lease_entry.listed_alone if lease_entry is not None else None
        if lease_entry is None or instance is None:
            return False
        key = ref.service_key
        lease.remove_entry(ref)
        if self._awaiting_successor:
            self._awaiting_successor.pop((id_, ref), None)
        self.groups.remove_merged_entry(lease_entry)
        self._removed_instances[id_] = RemovedInstance(now, _DEREGISTERED)
        self._events.append(EntryEvent(key, lease_entry.ref, id_, _DEREGISTERED))
        self._remove_lease(lease, _DEREGISTERED, now)
        self._update_service(key, (), (instance.key,), now)
        return True

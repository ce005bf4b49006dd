"""Applies committed changes to durable records, such as persistent instances, overrides, and settings."""

import dataclasses
from collections.abc import Iterable

import msgspec

from rollbook.model import EntryRef
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import PersistentInstance, ServiceSettings
from rollbook_registry.naming.model.events import EntryEvent, Event, EventReason
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import PERSISTENT_LEASE_ID, Lease, LeaseEntry, LeaseKind
from rollbook_registry.naming.model.metadata_size import settings_size
from rollbook_registry.naming.model.record_kinds import (
    NAMESPACES,
    CatalogChange,
    NamespaceChange,
    Override,
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.naming.state.durable_records import DurableRecords
from rollbook_registry.naming.state.effective_overrides import list_counterpart_groups
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.instance_lists import InstanceLists
from rollbook_registry.naming.state.lease_table import LeaseTable


@dataclasses.dataclass(eq=False, repr=False)
class RecordCommands:
    _timings: ExpiryTimings
    _events: list[Event]
    _groups: EntryGroups
    _durable_records: DurableRecords
    _instance_lists: InstanceLists
    _entries: EntryTable
    _leases: LeaseTable

    def apply_durable_records(self, changes: Iterable[CatalogChange], now: float) -> None:
        deleted: list[ServiceKey] = []
        for change in changes:
            match change:
                case PersistentInstanceChange():
                    self._apply_persistent_instance(*change, now)
                case OverrideChange():
                    self._apply_override(*change)
                case ServiceSettingsChange(key, settings):
                    if settings is None and key in self._durable_records.service_settings:
                        deleted.append(key)
                    self._apply_service_settings(key, settings, now)
                case NamespaceChange():
                    self._durable_records.set_record(NAMESPACES, *change)
        self._leases.commit_command(now)
        # Deleting the settings of a service without instances deletes the service, on every replica.
        for key in deleted:
            self._instance_lists.remove_empty_service(key)

    def confirm_missing_settings(self, key: ServiceKey, now: float) -> None:
        """Tell subscribers to drop the settings that they have retained for a service that has none."""
        before = self._durable_records.subscriber_settings(key)
        self._durable_records.remember_deleted_settings(key)
        if self._durable_records.subscriber_settings(key) != before:
            self._instance_lists.publish_settings(key, now)

    def replace_saved_splits(self, splits: dict[ServiceKey, ServiceSettings], now: float) -> None:
        records = self._durable_records
        for key in records.saved_splits.keys() - splits.keys():
            self.confirm_missing_settings(key, now)
        for key in splits.keys() - records.saved_splits.keys() - records.service_settings.keys():
            records.saved_splits[key] = splits[key]
            self._instance_lists.publish_settings(key, now)

    def _apply_override(self, ref: EntryRef, override: Override | None) -> None:
        previous = self._durable_records.set_override(ref, override)
        if previous != override:
            reason = EventReason.OVERRIDE_LIFTED if override is None else EventReason.OVERRIDDEN
            group = self._groups.get(ref) if ref in self._groups.private_endpoints else None
            if group is None or not all(map(self._groups.is_private, group.entries)):
                self._events.append(EntryEvent(ref.service_key, ref, PERSISTENT_LEASE_ID, reason))
            self._groups.schedule_merge(ref)
            for each in (previous, override):
                counterparts = list_counterpart_groups(self._groups, ref, each)
                self._groups.pending_merges.update(dict.fromkeys(counterparts))
                # An override with metadata also changes the timestamp of a Dubbo provider.
                if each is not None and each.metadata:
                    self._groups.note_hidden_change(ref, *counterparts)

    def _apply_persistent_instance(
        self, ref: EntryRef, definition: PersistentInstance | None, now: float
    ) -> None:
        lease = self._leases.by_id.get(PERSISTENT_LEASE_ID)
        if definition is None:
            self._durable_records.persistent_instances.pop(ref, None)
            lease_entry = lease.find_entry(ref) if lease is not None else None
            if lease is not None and lease_entry is not None:
                self._entries.remove_lease_entry(lease, lease_entry, EventReason.UNDEFINED, now)
                if not lease.has_entries:
                    del self._leases.by_id[PERSISTENT_LEASE_ID]
            return
        if lease is None:
            lease = self._leases.by_id[PERSISTENT_LEASE_ID] = Lease(
                PERSISTENT_LEASE_ID,
                kind=LeaseKind.PERSISTENT,
                origin=self._leases.ordinal,
                term=1,
                epoch=0,
                last_heartbeat=now,
            )
        entry = definition.entry
        if entry.ephemeral:
            # A handwritten record may omit the field, which defaults to ephemeral.
            entry = msgspec.structs.replace(entry, ephemeral=False)
            definition = msgspec.structs.replace(definition, entry=entry)
        self._durable_records.persistent_instances[ref] = definition
        old = lease.find_entry(ref)
        lease_entry = LeaseEntry(
            entry=entry,
            ref=old.ref if old is not None else ref,
            lease=PERSISTENT_LEASE_ID,
            kind=LeaseKind.PERSISTENT,
            epoch=0,
            order=0,
            first_order=0,
            term=1,
            last_heartbeat=now,
            unhealthy_after=self._timings.unhealthy_after,
            remove_after=self._timings.remove_after,
            down=entry.alive is False,
        )
        self._entries.store_entry(lease, lease_entry, old, EventReason.DEFINED)

    def _apply_service_settings(self, key: ServiceKey, settings: ServiceSettings | None, now: float) -> None:
        before = self._durable_records.subscriber_settings(key)
        self._durable_records.service_metadata_size += settings_size(settings) - settings_size(
            self._durable_records.service_settings.pop(key, None)
        )
        if settings is not None:
            self._durable_records.service_settings[key] = settings
            self._durable_records.saved_splits.pop(key, None)
            # A service that has settings exists even if it has no instances.
            self._instance_lists.ensure_service(key, now)
        else:
            self._durable_records.remember_deleted_settings(key)
        if self._durable_records.subscriber_settings(key) != before:
            self._instance_lists.publish_settings(key, now)

"""The write path for service discovery records, shared by all APIs.

The APIs authorize the caller before calling into this module, which adds the checks that depend on the record
itself. It enforces quotas, and it protects the records that an administrator or the operator created.

Each write returns once the store has committed the record and the catalog has applied it. A write that has a
precondition, or that keeps part of the existing record, commits only if that record is still in the store.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef, Instance, check_metadata
from rollbook.model.identifiers import ServiceKey
from rollbook.model.limits import request_too_large
from rollbook.model.records import Check, PersistentInstance, ServiceSettings
from rollbook_common.program.pausable_computations import Steps, split_into_steps
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import CURRENT_IDENTITY, Role, format_record_creator
from rollbook_registry.discovery.override_writer import OverrideWriter
from rollbook_registry.discovery.record_replacement import replace_record
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import PERSISTENT_LEASE_ID
from rollbook_registry.naming.model.record_kinds import (
    CatalogChange,
    Namespace,
    NamespaceChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.naming.quotas import Demand
from rollbook_registry.naming.reports.explanations import find_listed_instance
from rollbook_registry.naming.reports.record_creators import (
    CreatedRecord,
    anonymous_creator_address,
)
from rollbook_registry.storage.core.interface import MAX_BATCH_BYTES
from rollbook_registry.storage.core.preconditions import UNCONDITIONAL, Precondition
from rollbook_registry.storage.dry_run import is_dry_run
from rollbook_registry.storage.record_service import RecordService

# An update sends both the old and the new record to the store.
_SETTINGS_LIMIT: Final = (
    f"a service's settings, including cluster metadata, must be at most {MAX_BATCH_BYTES // 2} bytes"
)


class RecordWriter:
    """Checks each write of a service discovery record before it is sent to the store.

    It never changes the catalog, which learns of a record only when the store reports the commit. Because
    other requests run in the meantime, this class owns the set of new instances and services that are still
    in flight, and counts them toward the quotas. The set is local, so it does not cover concurrent writes
    through other replicas.
    """

    def __init__(
        self,
        registry: Registry,
        record_service: RecordService,
        *,
        checks_creators: bool,
        service_roles: bool = False,
    ) -> None:
        self._registry = registry
        self._catalog = registry.catalog
        self._records = registry.catalog.durable_records
        self._record_service = record_service
        # Count in-flight writes toward the quotas, so that concurrent requests cannot exceed them.
        self._pending_instances: dict[EntryRef, Entry] = {}
        self._pending_services: dict[ServiceKey, None] = {}
        # Ownership checks are pointless if the native API is open, since anyone could change any record
        # through it.
        self._checks_creators = checks_creators
        self._service_roles = service_roles
        self.overrides = OverrideWriter(
            self._catalog, record_service, checks_creators=checks_creators, service_roles=service_roles
        )

    def _check_may_change(self, record: CreatedRecord | None) -> None:
        if self._checks_creators:
            permissions.check_can_change_record(CURRENT_IDENTITY.get(), record)

    def _check_native_feature(self, action: str) -> None:
        permissions.check_can_use_native_feature(
            CURRENT_IDENTITY.get(), action, service_roles=self._service_roles
        )

    def _current_creator(self) -> str:
        return format_record_creator(CURRENT_IDENTITY.get()) if self._checks_creators else ""

    async def _commit(self, change: CatalogChange, precondition: Precondition) -> None:
        # Audit events do not describe the fields of an instance, so it is enough to know that it differs.
        is_different_instance = (
            isinstance(change, PersistentInstanceChange)
            and self.find_persistent_instance(change[0]) != change.instance
        )
        await replace_record(
            self._record_service, change, precondition, needs_old_record=not is_different_instance
        )

    def check_planned_records(
        self, entries: list[Entry], services: list[ServiceKey], namespaces: dict[str, Namespace]
    ) -> Steps[None]:
        """Raise 429 ``limit_reached`` if the planned persistent instances and services exceed a quota.

        ``namespaces`` contains quota changes that will be applied before those records are written.
        """
        trusted = _may_use_reserved_quota()
        demand: Demand = Counter()
        keys, counted = set(services), set[object]()
        for part in split_into_steps(entries):
            demand.update(self._catalog.quotas.measure_demand(PERSISTENT_LEASE_ID, part, counted))
            keys.update(entry.service_key for entry in part)
            yield
        with self._catalog.quotas.use_namespace_quotas(namespaces):
            self._catalog.quotas.check_demand(demand, trusted=trusted)
            self._catalog.quotas.check_service_limits(keys, trusted=trusted)

    # --- persistent instances --------------------------------------------------------------------------

    async def catch_up(self) -> None:
        """Wait for the other replicas' records, so that a deregistration finds a newly created instance."""
        await self._record_service.catch_up()

    def find_persistent_instance(self, ref: EntryRef) -> PersistentInstance | None:
        return self._records.persistent_instances.get(ref)

    async def write_persistent_instance(
        self,
        instance: PersistentInstance,
        *,
        precondition: Precondition = UNCONDITIONAL,
        keeps_check: bool = False,
    ) -> Instance:
        entry = instance.entry
        ref = entry.ref
        known = self.find_persistent_instance(ref)
        self._check_may_change(known)
        self._check_health_check_change(known.check if known else None, instance.check)
        instance = msgspec.structs.replace(instance, made_by=self._current_creator())
        self._catalog.quotas.check_instance_limits(
            PERSISTENT_LEASE_ID, [*self._pending_instances.values(), entry], trusted=_may_use_reserved_quota()
        )

        def keep_check(stored: PersistentInstanceChange) -> PersistentInstanceChange:
            precondition.check(stored.instance)
            self._check_may_change(stored.instance)
            check = stored.instance.check if stored.instance else None
            return PersistentInstanceChange(ref, msgspec.structs.replace(instance, check=check))

        # A conditional dry run waits for the store, so it must not reserve quota in the meantime.
        if not is_dry_run():
            self._pending_instances[ref] = entry
        try:
            if keeps_check:
                await self._record_service.update_record(PersistentInstanceChange(ref, None), keep_check)
            else:
                await self._commit(PersistentInstanceChange(ref, instance), precondition)
        finally:
            if self._pending_instances.get(ref) is entry:
                del self._pending_instances[ref]
        return self._get_written_instance(ref)

    async def write_persistent_entry(self, entry: Entry) -> None:
        """Register a persistent instance and keep its health check, which Nacos clients cannot send."""
        await self.write_persistent_instance(PersistentInstance(entry=entry), keeps_check=True)

    async def update_persistent_instance(
        self, ref: EntryRef, update: Callable[[PersistentInstance], PersistentInstance]
    ) -> Instance:
        def update_instance(stored: PersistentInstanceChange) -> PersistentInstanceChange:
            before = stored.instance
            if before is None:
                raise Problem("unknown_instance", f"instance {ref.key} of service {ref.service} was deleted")
            self._check_may_change(before)
            after = update(before)
            self._check_health_check_change(before.check, after.check)
            return PersistentInstanceChange(ref, msgspec.structs.replace(after, made_by=before.made_by))

        await self._record_service.update_record(PersistentInstanceChange(ref, None), update_instance)
        return self._get_written_instance(ref)

    async def delete_persistent_instance(
        self, ref: EntryRef, *, precondition: Precondition = UNCONDITIONAL
    ) -> None:
        self._check_may_change(self.find_persistent_instance(ref))
        await self._commit(PersistentInstanceChange(ref, None), precondition)

    def _check_health_check_change(self, before: Check | None, after: Check | None) -> None:
        if after is not None and after != before:
            self._check_native_feature("set a health check")

    def _get_written_instance(self, ref: EntryRef) -> Instance:
        listed = find_listed_instance(self._catalog, ref)
        if listed is None or self.find_persistent_instance(ref) is None:
            raise Problem(
                "conflict", "the instance was stored, but a concurrent request has already deleted it"
            )
        return listed

    # --- service settings --------------------------------------------------------------------------------

    async def write_service_settings(
        self, key: ServiceKey, settings: ServiceSettings, *, precondition: Precondition = UNCONDITIONAL
    ) -> None:
        known = self._records.service_settings.get(key)
        self._check_may_change(known)
        self._check_native_settings(known or ServiceSettings(), settings)
        self._check_settings_limits(key, settings)
        settings = msgspec.structs.replace(settings, made_by=self._current_creator())
        with self._reserve_service_quota(key), _explain_settings_limit():
            await self._commit(ServiceSettingsChange(key, settings), precondition)

    async def update_service_settings(
        self, key: ServiceKey, update: Callable[[ServiceSettings], ServiceSettings]
    ) -> None:
        def update_stored(stored: ServiceSettingsChange) -> ServiceSettingsChange:
            self._check_may_change(stored.settings)
            settings = update(stored.settings or ServiceSettings())
            self._check_settings_limits(key, settings)
            return ServiceSettingsChange(
                key, msgspec.structs.replace(settings, made_by=self._current_creator())
            )

        with self._reserve_service_quota(key), _explain_settings_limit():
            await self._record_service.update_record(ServiceSettingsChange(key, None), update_stored)

    async def delete_service_settings(
        self, key: ServiceKey, *, precondition: Precondition = UNCONDITIONAL
    ) -> None:
        self._check_may_change(self._records.service_settings.get(key))
        await self._commit(ServiceSettingsChange(key, None), precondition)

    def confirm_missing_settings(self, key: ServiceKey) -> None:
        """Handle a request to delete settings that the registry lacks, but that subscribers may retain."""
        if not is_dry_run():
            self._registry.apply(lambda c, now: c.record_changes.confirm_missing_settings(key, now))

    async def write_resource_settings(
        self, key: ServiceKey, settings: ServiceSettings | None, *, precondition: Precondition = UNCONDITIONAL
    ) -> None:
        """Write the service settings from a custom resource, or delete them if ``settings`` is ``None``.

        The operator does not manage instance cluster settings or ``ephemeral``. Nacos clients set those
        fields, so their stored values are preserved.
        """

        def update_stored(stored: ServiceSettingsChange) -> ServiceSettingsChange:
            precondition.check(stored.settings)
            before = stored.settings or ServiceSettings()
            wanted = msgspec.structs.replace(
                settings or ServiceSettings(),
                ephemeral=before.ephemeral,
                # Drop health checks set by an anonymous client. They would otherwise be trusted as if the
                # operator had set them.
                clusters={} if anonymous_creator_address(before) else before.clusters,
                made_by=self._current_creator() if settings is not None else "",
            )
            return ServiceSettingsChange(
                key, None if settings is None and wanted == ServiceSettings() else wanted
            )

        with self._reserve_service_quota(key):
            await self._record_service.update_record(ServiceSettingsChange(key, None), update_stored)

    def _check_native_settings(self, before: ServiceSettings, after: ServiceSettings) -> None:
        self._check_health_check_change(before.check, after.check)
        for name, cluster in after.clusters.items():
            known = before.clusters.get(name)
            self._check_health_check_change(known.check if known else None, cluster.check)
        if after.balancing not in (None, before.balancing) or after.proxy not in (None, before.proxy):
            self._check_native_feature("change load balancing or proxy settings")

    def _check_settings_limits(self, key: ServiceKey, settings: ServiceSettings) -> None:
        check_metadata(settings.metadata)
        self._catalog.quotas.check_settings_limits(key, settings, trusted=_may_use_reserved_quota())

    @contextlib.contextmanager
    def _reserve_service_quota(self, key: ServiceKey) -> Iterator[None]:
        self._catalog.quotas.check_service_limits(
            [*self._pending_services, key], trusted=_may_use_reserved_quota()
        )
        if is_dry_run():
            yield
            return
        self._pending_services[key] = None
        try:
            yield
        finally:
            self._pending_services.pop(key, None)

    # --- namespaces ------------------------------------------------------------------------------------

    async def write_namespace_record(
        self, namespace: str, record: Namespace | None, *, precondition: Precondition = UNCONDITIONAL
    ) -> None:
        self._check_may_change(self._records.namespaces.get(namespace))
        if record is not None:
            record = msgspec.structs.replace(record, made_by=self._current_creator())
        await self._commit(NamespaceChange(namespace, record), precondition)

    async def update_namespace_record(
        self, namespace: str, update: Callable[[Namespace | None], Namespace | None]
    ) -> None:
        """Create, update, or delete a namespace record. ``None`` stands for a record that does not exist."""

        def update_stored(stored: NamespaceChange) -> NamespaceChange:
            record = update(stored.record)
            self._check_may_change(stored.record)
            if record is not None:
                record = msgspec.structs.replace(record, made_by=self._current_creator())
            return NamespaceChange(namespace, record)

        await self._record_service.update_record(NamespaceChange(namespace, None), update_stored)


@contextlib.contextmanager
def _explain_settings_limit() -> Iterator[None]:
    try:
        yield
    except Problem as problem:
        if problem.code == "too_large":
            raise request_too_large(_SETTINGS_LIMIT) from None
        raise


def _may_use_reserved_quota() -> bool:
    return CURRENT_IDENTITY.get().role is not Role.NACOS_ANONYMOUS

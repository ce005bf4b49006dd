"""The write path for service discovery records, shared by all APIs.

The APIs authorize the caller before calling into this module, which adds the checks that depend on the record
itself. It enforces quotas, and it protects the records that an administrator or the operator created.

Each write returns once the store has committed the record and the catalog has applied it. A write that has a
precondition, or that keeps part of the existing record, commits only if that record is still in the store.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from rollbook.errors import Problem
from rollbook.model import check_metadata
from rollbook.model.identifiers import unmap_ipv4
from rollbook.model.limits import request_too_large
from rollbook.model.records import NACOS_OVERRIDE_REASON, PersistentInstance, ServiceSettings
from rollbook_common.program.pausable_computations import split_into_steps
from rollbook_registry.auth.audit_changes import audit_replacement
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import CURRENT_IDENTITY, Role, format_record_creator
from rollbook_registry.discovery.offline_undo import restore_online_state, save_online_state
from rollbook_registry.naming.model.leases import PERSISTENT_LEASE_ID
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.model.record_kinds import (
    NamespaceChange,
    Override,
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.naming.reports.explanations import find_listed_instance
from rollbook_registry.naming.reports.record_creators import (
    POD_CREATOR,
    anonymous_creator_address,
    get_override_author,
    has_administrator_values,
    override_creator_role,
)
from rollbook_registry.naming.state.effective_overrides import (
    combine_overrides,
    find_counterpart_owner,
    find_counterparts,
)
from rollbook_registry.naming.state.pod_ownership import (
    NO_POD,
    can_belong_to,
    find_current_pod,
    get_override_pod,
    is_outsider,
    make_outsider_error,
    select_override,
)
from rollbook_registry.storage.core.interface import MAX_BATCH_BYTES
from rollbook_registry.storage.core.preconditions import UNCONDITIONAL, Precondition
from rollbook_registry.storage.dry_run import is_dry_run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from rollbook.model import Entry, EntryRef, Instance
    from rollbook.model.identifiers import ServiceKey
    from rollbook.model.records import Check
    from rollbook_common.program.pausable_computations import Steps
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.naming.model.record_kinds import CatalogChange, Namespace
    from rollbook_registry.naming.quotas import Demand
    from rollbook_registry.naming.reports.record_creators import CreatedRecord
    from rollbook_registry.storage.record_service import RecordService

MAX_CLIENT_OVERRIDES: Final = 10_000
"""Limit on the overrides created through the native API. It applies separately to users and to pods."""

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
        """Replace a record. Even an unconditional write reads the old record, to audit what it changes."""
        is_unconditional = precondition == UNCONDITIONAL
        # Audit events do not describe the fields of an instance, so it is enough to know that it differs.
        is_different_instance = (
            isinstance(change, PersistentInstanceChange)
            and self.find_persistent_instance(change[0]) != change.instance
        )
        if is_unconditional and (is_dry_run() or is_different_instance):
            await self._record_service.write_records(change)
            audit_replacement(change)
            return

        def replace_stored(stored: CatalogChange) -> CatalogChange:
            precondition.check(stored[1])
            return change

        kind: Any = type(change)
        try:
            await self._record_service.update_record(kind(change[0], None), replace_stored)
        except Problem as problem:
            # Neither contention nor the size of the old record must fail an unconditional write.
            if not is_unconditional or problem.code not in {"conflict", "too_large"}:
                raise
            await self._record_service.write_records(change)
            audit_replacement(change)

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

    # --- overrides -------------------------------------------------------------------------------------

    def select_override(self, ref: EntryRef, stored: Override | None) -> Override | None:
        """Return the existing override that a write should modify, or ``None`` if no override applies."""
        own = select_override(self._catalog.groups, ref, stored, pod=self._find_client_pod(ref))
        return combine_overrides(own, self._find_counterparts(ref))

    def _find_counterparts(self, ref: EntryRef) -> dict[EntryRef, Override]:
        return find_counterparts(self._catalog.groups, self._records, ref, pod=self._find_client_pod(ref))

    def _find_client_pod(self, ref: EntryRef) -> str:
        is_application = CURRENT_IDENTITY.get().role in {Role.POD, Role.NACOS_ANONYMOUS}
        pod = self._choose_override_pod(ref) if is_application else ""
        return "" if pod == NO_POD else pod

    def _choose_override_pod(self, ref: EntryRef) -> str:
        """Return the UID of the pod to record in an override that the current client writes.

        Return ``NO_POD`` for an outsider, or an empty string if the pod is unknown or not needed.
        """
        identity, groups = CURRENT_IDENTITY.get(), self._catalog.groups
        if ref.owner or ref in self._records.persistent_instances:
            return ""  # only ephemeral instances without an owner pass from one pod to the next
        if identity.role is Role.POD:
            return identity.pod_uid
        if identity.role is Role.NACOS_ANONYMOUS and is_outsider(groups, unmap_ipv4(identity.name), ref.ip):
            return NO_POD
        return find_current_pod(groups, ref)

    def check_may_override(
        self, ref: EntryRef, stored: Override | None, *, only_enabled: bool = False
    ) -> None:
        self._check_may_change(self.find_persistent_instance(ref))
        current, counterparts = self.select_override(ref, stored), self._find_counterparts(ref)
        # A pod's override stays protected while its instance is not registered, such as during a restart.
        is_for_pod = current is not None and get_override_pod(current) not in {"", NO_POD}
        if (is_for_pod or counterparts) and self._choose_override_pod(ref) == NO_POD:
            raise make_outsider_error(ref.ip)
        identity, roles = CURRENT_IDENTITY.get(), self._service_roles
        if identity.role is Role.USER and self.find_persistent_instance(ref) is None:
            # Users cannot change an instance that the operator or a sidecar registered. The application's
            # instance shares its override, so the same restriction applies.
            permissions.check_can_act_for_owner(identity, find_counterpart_owner(self._catalog.groups, ref))
        for each in (current, *counterparts.values()):
            permissions.check_can_change_override(
                identity, ref, each, service_roles=roles, only_enabled=only_enabled
            )

    def check_native_override(self, ref: EntryRef, wanted: Override) -> None:
        """Limit the overrides that pods and users create. Unlike Nacos updates, these do not expire."""
        identity = CURRENT_IDENTITY.get()
        if identity.role not in {Role.POD, Role.USER}:
            return
        if identity.role is Role.POD or not self._service_roles:
            self._check_removable(ref)
        overrides = self._records.overrides
        # Replacing a Nacos update counts as a creation, because it frees a slot of --max-nacos-updates.
        if ref in overrides and overrides[ref].reason != NACOS_OVERRIDE_REASON:
            return
        limit = MAX_CLIENT_OVERRIDES + self._catalog.quotas.count_reserved_overrides(ref, wanted)
        if len(overrides) < limit:
            return
        role = _format_override_author().partition(":")[0]
        if sum(override_creator_role(each) == role for each in overrides.values()) >= limit:
            raise Problem(
                "limit_reached",
                f"{role}s have reached their limit of {MAX_CLIENT_OVERRIDES} overrides; delete unused "
                "overrides, or ask an administrator to make this change",
            )

    def _check_removable(self, ref: EntryRef) -> None:
        listed = find_listed_instance(self._catalog, ref)
        if listed is None or listed.key != ref.key:
            raise Problem("unknown_instance", f"instance {ref.key} not found in service {ref.service}")
        registrations = self._catalog.registrations.find_registrations(ref, include_operators=False)
        if not registrations and self.find_persistent_instance(ref) is None:
            permissions.check_is_administrator(
                CURRENT_IDENTITY.get(), "change an instance that only the operator has registered"
            )

    async def write_override(
        self, ref: EntryRef, override: Override, *, precondition: Precondition = UNCONDITIONAL
    ) -> None:
        stamped = self._authorize_and_stamp(ref, self._records.overrides.get(ref), override)
        self._check_pod_not_ended(ref)
        async with self._replacing_counterparts(ref):
            await self._commit(OverrideChange(ref, stamped), precondition)

    async def update_override(self, ref: EntryRef, update: Callable[[Override], Override]) -> None:
        self._check_pod_not_ended(ref)

        def update_stored(stored: OverrideChange) -> OverrideChange:
            wanted = update(self.select_override(ref, stored.override) or Override())
            return OverrideChange(ref, self._authorize_and_stamp(ref, stored.override, wanted))

        async with self._replacing_counterparts(ref):
            await self._record_service.update_record(OverrideChange(ref, None), update_stored)

    @contextlib.asynccontextmanager
    async def _replacing_counterparts(self, ref: EntryRef) -> AsyncIterator[None]:
        """Delete the overrides of an instance's counterparts after the enclosed write has succeeded."""
        replaced = self._find_counterparts(ref)
        yield
        for other, override in replaced.items():
            # Keep an override that has changed, so that concurrent writes cannot delete each other's results.
            await self.delete_override_if(other, condition=override.__eq__)

    def _authorize_and_stamp(self, ref: EntryRef, stored: Override | None, wanted: Override) -> Override:
        before = self.select_override(ref, stored) or Override()
        only_enabled = (wanted.weight, wanted.metadata) == (before.weight, before.metadata)
        self.check_may_override(ref, stored, only_enabled=only_enabled)
        wanted = self._catalog.quotas.fit_override(ref, before, wanted)
        author, reason, now = _format_override_author(), wanted.reason, time.time()
        is_user = CURRENT_IDENTITY.get().role is Role.USER
        if is_user and not self._service_roles and has_administrator_values(before):
            # Keep the original author, so that the administrator's values remain protected after a user takes
            # the instance offline.
            author = get_override_author(before)
            reason = before.reason if reason == NACOS_OVERRIDE_REASON else reason
        pod, groups = self._choose_override_pod(ref), self._catalog.groups
        if pod != NO_POD and not (find_current_pod(groups, ref) or can_belong_to(groups, ref, pod)):
            pod = ""  # an unreported pod registered without its relay, so only the address identifies it
        if not ref.owner and (counterparts := self._find_counterparts(ref)):
            pod = next(iter(counterparts)).owner  # the new key has no pod UID, so copy it from the old key
        stamped = msgspec.structs.replace(
            wanted,
            reason=reason,
            at=now,
            made_by=author,
            made_at=now if author else 0.0,
            pod=pod,
            pod_at=now if pod else None,
        )
        return save_online_state(before, stamped)

    async def bring_online(self, ref: EntryRef) -> None:
        """Undo ``offline`` for an instance and its counterparts, and keep their weight and metadata."""
        # Check the requested instance and use the result for every key, because the override that enables
        # the instance may be stored under a counterpart's key.
        keeps_enabled = self._is_registered_as_disabled(ref)
        for each in (ref, *self._find_counterparts(ref)):
            await self._undo_offline(each, keeps_enabled=keeps_enabled)

    async def _undo_offline(self, ref: EntryRef, *, keeps_enabled: bool) -> None:
        def update_stored(stored: OverrideChange) -> OverrideChange | None:
            override = stored.override
            self.check_may_override(ref, override, only_enabled=True)
            if override is None or override.enabled is None:
                return None
            if override.enabled and keeps_enabled:
                return None  # clearing the flag would take the instance out of service
            return OverrideChange(ref, restore_online_state(override))

        await self._record_service.update_record(OverrideChange(ref, None), update_stored)

    def _is_registered_as_disabled(self, ref: EntryRef) -> bool:
        groups = self._catalog.groups
        found = filter(None, map(groups.get, [group_key(ref), *groups.list_pod_endpoints(ref.owner)]))
        return any(not e.entry.enabled for group in found for e in group.entries if e.ref.port == ref.port)

    async def delete_override(self, ref: EntryRef, *, precondition: Precondition = UNCONDITIONAL) -> None:
        self.check_may_override(ref, self._records.overrides.get(ref))
        async with self._replacing_counterparts(ref):
            await self._commit(OverrideChange(ref, None), precondition)

    async def delete_override_if(self, ref: EntryRef, *, condition: Callable[[Override], bool]) -> bool:
        """Delete the stored override if it satisfies ``condition``. Return whether it was deleted."""
        deleted = False

        def delete_stored(stored: OverrideChange) -> OverrideChange | None:
            nonlocal deleted
            deleted = stored.override is not None and condition(stored.override)
            return OverrideChange(ref, None) if deleted else None

        await self._record_service.update_record(OverrideChange(ref, None), delete_stored)
        return deleted

    def _check_pod_not_ended(self, ref: EntryRef) -> None:
        # The cleanup task would immediately delete an override for a pod that is gone.
        if ref.owner and self._catalog.pods.pod_state(ref.owner) == "fenced":
            raise Problem("pod_gone", f"cannot create an override: pod {ref.owner} no longer exists")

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


def _format_override_author() -> str:
    identity = CURRENT_IDENTITY.get()
    return f"{POD_CREATOR}:{identity.name}" if identity.role is Role.POD else format_record_creator(identity)


def _may_use_reserved_quota() -> bool:
    return CURRENT_IDENTITY.get().role is not Role.NACOS_ANONYMOUS

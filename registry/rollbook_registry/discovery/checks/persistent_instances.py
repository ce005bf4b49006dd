"""Runs this replica's share of the health checks for persistent instances, and publishes the results.

Each replica stores its results in the catalog as entries of the lease ``checker/ORDINAL``, so they are
replicated like any other entries. When an instance is reassigned, the previous replica keeps its result until
the new replica has produced one. A reassignment therefore never changes an instance's health.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook.model.records import Check, PersistentInstance, ServiceSettings
from rollbook_registry.discovery.checks.checker import ActiveHealthChecker
from rollbook_registry.discovery.checks.core.verdict import HealthVerdict, VerdictReason
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import (
    CHECK_FAILURE_KEY,
    CHECKER_LEASE_PREFIX,
    LeaseEntry,
    LeaseKind,
)
from rollbook_registry.naming.model.merge import group_key, newest_check_result
from rollbook_registry.naming.model.record_kinds import PersistentInstanceChange, ServiceSettingsChange
from rollbook_registry.naming.reports.record_creators import anonymous_creator_address
from rollbook_registry.runtime.essential_tasks import stop_task
from rollbook_registry.storage.core.record_kind import RecordChange

HANDOVER_POLL_INTERVAL: Final = 1.0


class InstanceChecks:
    def __init__(self, registry: Registry, *, handover_poll_interval: float = HANDOVER_POLL_INTERVAL) -> None:
        self._registry = registry
        self._checker: ActiveHealthChecker | None = None
        self._lease_id = LeaseId(f"{CHECKER_LEASE_PREFIX}{registry.catalog.ordinal}")
        # Leases are not tracked by the garbage collector, so a holder that referred back to the registry
        # would form a cycle that could never be collected.
        self._lease_holder = object()
        self._handover_poll_interval = handover_poll_interval
        self._handover: asyncio.Task[None] | None = None
        self._is_assigned: Callable[[EntryRef], bool] = lambda _: True

    def start(self, checker: ActiveHealthChecker) -> None:
        """Configure all health checks. Results restored from a snapshot apply until new results arrive."""
        self._checker = checker
        instances = self._registry.catalog.durable_records.persistent_instances
        lease = self._registry.catalog.get_lease(self._lease_id)
        checked = lease.entries if lease is not None else {}
        self._remove_results([ref for ref in checked if ref not in instances])
        for ref in instances:
            self.configure_instance_check(ref)

    async def close(self) -> None:
        await stop_task(self._handover)

    def on_records_changed(self, changes: Sequence[RecordChange]) -> None:
        if self._checker is None:
            return
        for change in changes:
            match change:
                case PersistentInstanceChange(ref, None):
                    self._checker.remove_check(ref)
                    # Remove the result only after the instance is gone. Otherwise, an unhealthy instance
                    # would briefly appear healthy.
                    self._remove_results([ref])
                case PersistentInstanceChange(ref):
                    self.configure_instance_check(ref)
                case ServiceSettingsChange(service):
                    for ref in self._registry.catalog.durable_records.persistent_instances:
                        if ref.service_key == service:
                            self.configure_instance_check(ref)

    def configure_instance_check(self, ref: EntryRef) -> None:
        records = self._registry.catalog.durable_records
        instance = records.persistent_instances[ref]
        check = effective_health_check(instance, records.settings_for_instance(ref))
        if self._checker is not None:
            self._checker.configure_check(ref, instance.entry, check)

    # --- assignment to replicas --------------------------------------------------------------------------

    def is_assigned(self, ref: EntryRef) -> bool:
        return self._is_assigned(ref)

    def assign_health_checks(self, is_assigned: Callable[[EntryRef], bool]) -> None:
        """Check only the instances that satisfy ``is_assigned``. Called whenever replicas join or leave."""
        self._is_assigned = is_assigned
        if self._checker is not None:
            self._checker.reassign_checks()
        idle = self._handover is None or self._handover.done()
        if idle and self._find_reassigned_instances():
            self._handover = asyncio.create_task(self._hand_over_results(), name="hand over checks")

    def _find_reassigned_instances(self) -> list[EntryRef]:
        lease = self._registry.catalog.get_lease(self._lease_id)
        return [ref for ref in lease.entries if not self._is_assigned(ref)] if lease is not None else []

    async def _hand_over_results(self) -> None:
        while refs := self._find_reassigned_instances():
            self._remove_results([ref for ref in refs if self._is_result_superseded(ref)])
            await asyncio.sleep(self._handover_poll_interval)

    def _is_result_superseded(self, ref: EntryRef) -> bool:
        newest = newest_check_result(self._find_results(ref))
        return newest is None or newest.lease != self._lease_id

    # --- results -----------------------------------------------------------------------------------------

    def apply_verdicts(self, verdicts: Sequence[HealthVerdict]) -> None:
        instances = self._registry.catalog.durable_records.persistent_instances
        # An unchecked instance takes its health from its record and normally needs no result. The exception
        # is when another replica still holds a result for it, which only a newer result can supersede.
        unchecked = [v.ref for v in verdicts if v.reason is VerdictReason.UNCHECKED]
        overruling = {
            ref
            for ref in unchecked
            if any(result.lease != self._lease_id for result in self._find_results(ref))
        }
        self._remove_results([ref for ref in unchecked if ref not in overruling])
        entries = [
            msgspec.structs.replace(
                instances[v.ref].entry,
                alive=v.alive,
                metadata={CHECK_FAILURE_KEY: v.detail} if v.detail else {},
            )
            for v in verdicts
            if v.ref in instances and (v.reason is not VerdictReason.UNCHECKED or v.ref in overruling)
        ]
        if not entries:
            return
        lease = self._registry.catalog.get_lease(self._lease_id)
        if lease is None or lease.holder is not self._lease_holder:
            self._registry.apply(
                lambda c, now: c.registrations.attach_lease(
                    self._lease_id, kind=LeaseKind.CHECKER, term=0, holder=self._lease_holder, now=now
                )
            )
        self._registry.apply(lambda c, now: c.registrations.register_entries(self._lease_id, entries, now))

    def find_last_verdict(self, ref: EntryRef) -> bool | None:
        """Return the latest result, even if it came from another replica or predates a restart."""
        newest = newest_check_result(self._find_results(ref))
        return None if newest is None else newest.alive

    def _find_results(self, ref: EntryRef) -> list[LeaseEntry]:
        entries = self._registry.catalog.groups.get_entries(group_key(ref))
        return [entry for entry in entries if entry.kind.is_checker and entry.ref == ref]

    def _remove_results(self, refs: list[EntryRef]) -> None:
        if refs:
            self._registry.apply(lambda c, now: c.registrations.deregister_entries(self._lease_id, refs, now))


def effective_health_check(instance: PersistentInstance, settings: ServiceSettings | None) -> Check | None:
    """Return the health check for a persistent instance, or ``None`` to use the registry's default check.

    If an anonymous client created the instance, the registry only probes that client's own address.
    Otherwise, the client could use health results to scan ports on networks that it cannot reach.
    """
    if instance.check is not None:
        return instance.check  # safe, because anonymous clients cannot set a check
    client = anonymous_creator_address(instance)
    if client and client != instance.entry.ip:
        return Check(type="none")
    if settings is None or anonymous_creator_address(settings) not in {"", client}:
        return None
    return settings.check

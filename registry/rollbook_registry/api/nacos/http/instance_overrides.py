"""Storage of Nacos instance updates as overrides, so that they survive re-registration.

An update edits the override that is in effect, which can be stored under another key of the same pod (see
``effective_overrides.py``), and keeps that override's reason. If no override is in effect, the update creates
one with the reason `NACOS_OVERRIDE_REASON`.

Any client can update an instance, so the number of overrides with this reason is limited. As in Nacos, they
expire shortly after their instance disappears. They also expire if they no longer apply to the pod at their
address. The cleanup recognizes them by their reason, which the native API never stores. Editing such an
override through the native API therefore keeps it from expiring. If the edit only took the instance offline,
``online`` restores the reason, and the override can expire again.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
import structlog

from rollbook.errors import Problem, over_limit
from rollbook.model import EntryRef, check_metadata
from rollbook.model.records import NACOS_OVERRIDE_REASON
from rollbook_common.program.pacing import paced
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.instance_normalization import normalize_timings
from rollbook_registry.auth.audit import audit_as
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.model.record_kinds import Override
from rollbook_registry.naming.state.pod_ownership import select_override

log = structlog.get_logger("rollbook.nacos")

ABSENT_OVERRIDE_TTL: Final = 60.0
"""Seconds to keep an override after its instance has disappeared. The value matches Nacos."""

CLEANUP_INTERVAL: Final = 15.0


class InstanceOverrides:
    def __init__(self, context: NacosContext, *, max_overrides: int) -> None:
        self._registry = context.registry
        self._writer = context.record_writer.overrides
        self._max_overrides = max_overrides
        self._count: int | None = None
        """The number of overrides that count toward the limit.

        It includes writes that are still in flight, so that concurrent updates cannot exceed the limit.
        """
        self._absent_since: dict[EntryRef, float] = {}

    async def change_instance_override(self, ref: EntryRef, change: Callable[[Override], Override]) -> None:
        if self._count is None:
            self._count = len(self._find_nacos_overrides())
        known = self._registry.catalog.durable_records.overrides.get(ref)
        reserved = self._registry.catalog.quotas.count_reserved_overrides(ref, change(Override()))
        if known is None and self._count >= self._max_overrides + reserved:
            raise over_limit(
                f"cannot update more instances through the Nacos API: {self._count} already have updates, "
                "which is the limit",
                "--max-nacos-updates",
                self._max_overrides,
            )
        if known is not None and known.enabled is False and change(known).enabled:
            audit_as("instance.online")
        self._count += known is None
        try:
            await self._writer.update_override(ref, lambda known: self.apply_override_change(known, change))
        except Problem:
            self._count -= known is None
            raise

    async def check_override_changes(
        self, refs: Iterable[EntryRef], change: Callable[[Override], Override]
    ) -> None:
        """Validate a batch of changes before any of them is written."""
        async for ref in paced(refs):
            self.apply_override_change(self._writer.read_for_update(ref), change)

    @staticmethod
    def apply_override_change(known: Override, change: Callable[[Override], Override]) -> Override:
        wanted = change(known)
        reason = NACOS_OVERRIDE_REASON if known == Override() else known.reason
        override = msgspec.structs.replace(wanted, metadata=normalize_timings(wanted.metadata), reason=reason)
        check_metadata(override.metadata)
        return override

    async def clean_up_overrides(self) -> None:
        while True:
            await asyncio.sleep(CLEANUP_INTERVAL)
            try:
                await self.remove_stale_overrides()
            except Problem as problem:
                log.warning("stale_overrides_kept", detail=problem.detail)

    async def remove_stale_overrides(self) -> None:
        now = self._registry.now()
        refs = self._find_nacos_overrides()
        absent = {ref: self._absent_since.get(ref, now) for ref in refs if self._is_instance_absent(ref)}
        self._absent_since = absent
        self._count = len(refs)
        for ref in [ref for ref, since in absent.items() if now - since >= ABSENT_OVERRIDE_TTL]:

            def is_stale(override: Override, ref: EntryRef = ref) -> bool:
                # Check again, because the instance may have returned or an administrator may have replaced
                # the override while earlier deletions were in progress.
                return override.reason == NACOS_OVERRIDE_REASON and self._is_instance_absent(ref)

            self._count -= await self._writer.delete_override_if(ref, condition=is_stale)
            self._absent_since.pop(ref, None)

    def _is_instance_absent(self, ref: EntryRef) -> bool:
        """Return whether the instance is gone or the override no longer applies to it."""
        catalog = self._registry.catalog
        stored = catalog.durable_records.overrides.get(ref)
        return group_key(ref) not in catalog.groups or select_override(catalog.groups, ref, stored) is None

    def _find_nacos_overrides(self) -> list[EntryRef]:
        overrides = self._registry.catalog.durable_records.overrides
        return [ref for ref, override in overrides.items() if override.reason == NACOS_OVERRIDE_REASON]

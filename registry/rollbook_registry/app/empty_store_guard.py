"""Keeps a registry out of service while its store is not the one that this installation has been using."""

import asyncio
from typing import Final

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.app.components import RegistryComponents
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.storage.core.interface import StoreState
from rollbook_registry.storage.store_identity import (
    Evidence,
    add_installations,
    find_mismatch,
    locate_store,
    read_directory_evidence,
    write_directory_evidence,
)

log = structlog.get_logger("rollbook.registry")

RETRY_INTERVAL: Final = 0.5
BACKUP_WAIT: Final = 60.0
"""Seconds to wait for the status of the backups, so that a broken backup pod cannot block an installation."""

_REASONS: Final = (
    OutOfService.WRONG_STORE,
    OutOfService.FORMER_STORE,
    OutOfService.EMPTY_STORE,
    OutOfService.AWAITING_BACKUPS,
)


class StoreGuard:
    """Checks the store against the saved installation ID, and keeps that ID up to date.

    `store_identity` describes this *evidence*. The backups are consulted only if the data directory has no
    evidence, and only until the store first passes the check. A backup from another installation therefore
    cannot stop a working registry.
    """

    def __init__(self, parts: RegistryComponents) -> None:
        self._parts = parts
        self._identity = parts.record_service.identity
        self._location = locate_store(parts.settings, is_etcd=parts.record_store.is_etcd)
        self._saved: Evidence | None = None
        self._evidence: Evidence | None = None
        self._has_passed = False
        self._backup_deadline = parts.registry.now() + BACKUP_WAIT

    async def check_at_startup(self) -> None:
        self._saved = await asyncio.to_thread(read_directory_evidence, self._parts.settings.data_dir)
        self._evidence = self._saved
        await self._compare_store()

    async def keep_checking(self) -> None:
        changed = self._identity.changed
        self._parts.availability.listeners.append(changed.set)
        while True:
            changed.clear()
            is_settled = await self._compare_store() and await self._record_identity()
            if not changed.is_set():
                self._identity.mark_handled()
            await wait_for_event(changed, None if is_settled else RETRY_INTERVAL)

    async def _compare_store(self) -> bool:
        """Update the registry's availability, and return whether the store has passed."""
        parts, identity = self._parts, self._identity
        is_complete = self._has_passed or self._saved is not None or await self._read_backups()
        if parts.record_service.store_state is StoreState.UNKNOWN:
            return False  # Reads of records fail until they have been loaded.

        reason = find_mismatch(
            identity.current, self._evidence, location=self._location, has_user_data=identity.has_user_data
        )
        if parts.settings.store_moved:
            reason = None
        elif self._evidence and parts.unfinished_imports.is_refilling and not self._has_passed:
            reason = reason or OutOfService.EMPTY_STORE
        elif not (is_complete or identity.current.own_id or identity.has_user_data):
            reason = OutOfService.AWAITING_BACKUPS

        if self._evidence and reason is not None and reason not in parts.availability:
            log.error(
                "store_mismatch",
                installation=identity.current.own_id or "none",
                expected=self._evidence.installation or "any",
                last_used=self._evidence.location or "unknown",
                according_to=self._evidence.source or "the data directory",
            )
        for each in _REASONS:
            parts.availability.set_reason(each, applies=each is reason)
        self._has_passed |= is_complete and reason is None
        return is_complete and reason is None

    async def _read_backups(self) -> bool:
        """Take the evidence from the newest good backup. Return ``False`` if it is too early to tell."""
        backups = self._parts.backups
        if backups is None:
            return True
        installation = (await backups.fetch_status()).installation
        self._evidence = None if installation is None else Evidence(installation, "the newest backup")
        return backups.has_status or self._parts.registry.now() > self._backup_deadline

    async def _record_identity(self) -> bool:
        """Give the store an ID if it needs one, and save that ID. Return ``False`` to try again later."""
        parts, identity = self._parts, self._identity
        if not (identity.current.own_id or identity.has_user_data):
            return True
        # A replica that is not in service yet may still learn from its peers that its store is the wrong one.
        if parts.availability.reason is not None or parts.unfinished_imports.is_refilling:
            return False
        expected = self._evidence.installation if self._evidence else ""
        current = identity.current
        if not current.own_id or (expected and expected not in current.installations):
            try:
                await add_installations(parts.encrypted_store, [expected])
            except Problem as problem:
                log.debug("store_identity_not_written", detail=problem.detail)
            return False
        evidence = Evidence(current.own_id, location=self._location, placed_at=current.placed_at)
        if self._saved is None or msgspec.structs.replace(self._saved, source="") != evidence:
            self._saved = self._evidence = evidence
            try:
                await asyncio.to_thread(write_directory_evidence, parts.settings.data_dir, evidence)
            except OSError as error:
                log.warning("records_marker_not_written", detail=str(error))
        return True

"""Replaces a whole service discovery record, and audits the change."""

from typing import Any

from rollbook.errors import Problem
from rollbook_registry.auth.audit_changes import audit_replacement
from rollbook_registry.naming.model.record_kinds import CatalogChange
from rollbook_registry.storage.core.preconditions import UNCONDITIONAL, Precondition
from rollbook_registry.storage.dry_run import is_dry_run
from rollbook_registry.storage.record_service import RecordService


def is_caused_by_old_record(problem: Problem) -> bool:
    """Return whether contention or the old record's size may have caused an update to fail.

    Neither prevents an unconditional write.
    """
    return problem.code in {"conflict", "too_large"}


async def replace_record(
    record_service: RecordService,
    change: CatalogChange,
    precondition: Precondition,
    *,
    needs_old_record: bool = True,
) -> None:
    """Replace a record. By default, even an unconditional write reads the old record for the audit event."""
    is_unconditional = precondition == UNCONDITIONAL
    if is_unconditional and (is_dry_run() or not needs_old_record):
        await record_service.write_records(change)
        audit_replacement(change)
        return

    def replace_stored(stored: CatalogChange) -> CatalogChange:
        precondition.check(stored[1])
        return change

    kind: Any = type(change)
    try:
        await record_service.update_record(kind(change[0], None), replace_stored)
    except Problem as problem:
        if not (is_unconditional and is_caused_by_old_record(problem)):
            raise
        await record_service.write_records(change)
        audit_replacement(change)

"""Accepts a store for this installation, even though it is empty or has another installation's ID."""

from pathlib import Path

from rollbook.errors import Problem
from rollbook_registry.backups.files import find_backup_evidence
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.generated_records import ACCEPTED_LOSS_KEY, are_all_generated
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.storage.store_identity import add_installations, find_mismatch, read_identity
from rollbook_registry.storage.unfinished_imports import is_import_marker
from rollbook_registry.tools.records.places import (
    CHECK_SETTINGS,
    ETCD_PLACE,
    check_place_exists,
    describe_place,
    find_directory_evidence,
    locate_place,
    open_records,
    resolve_place,
)


async def accept_store(place: str, settings: StorageSettings, backup_dir: Path | None) -> str:
    """Make the store match the evidence in the data directory and the backups, and return a summary."""
    check_place_exists(place, settings)
    from_backups = find_backup_evidence(backup_dir) if backup_dir is not None else None
    evidence = list(filter(None, (find_directory_evidence(place, settings), from_backups)))
    if not evidence:
        raise Problem(
            "conflict",
            "nothing was changed, because no installation ID was found in the data directory or in a backup; "
            f"{CHECK_SETTINGS}, and its --backup-dir (with Helm, run the command in service/RELEASE-backups)",
        )
    name = describe_place(place, settings)
    async with open_records(place, settings, force=True) as opened:
        if any(map(is_import_marker, opened.digests)):
            raise Problem(
                "conflict", f"nothing was changed, because an import into {name} is unfinished; repeat it"
            )
        identity, is_used = await read_identity(opened.store), not are_all_generated(opened.digests)
        location = locate_place(place, settings)
        if not any(
            find_mismatch(identity, each, location=location, has_user_data=is_used) for each in evidence
        ):
            return f"{name} is already the store of this installation"
        await add_installations(opened.store, [each.installation for each in evidence])
        if resolve_place(place, settings) == ETCD_PLACE and not is_used:
            await opened.store.write_batch([KeyChange(ACCEPTED_LOSS_KEY, b"{}")])
    return (
        f"{name} is now the store of this installation. If scheduled backups, which replace the "
        "earlier ones over time, do not resume, run `rollbook-records backup --force`"
    )

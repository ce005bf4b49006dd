"""Adds a backup to a directory of scheduled backups, and decides which older backups it replaces.

A loss of data must not push the good backups out of the directory. An empty or different store is therefore
not backed up. If `Inventory.find_suspicious_loss` finds that the same store has lost many records, they may
have been deleted on purpose, so backups continue. The last backup before the loss is then kept out of the
rotation.
"""

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Protocol

from rollbook.errors import Problem
from rollbook_common.files.durable_files import sync_directory
from rollbook_common.program.wording import format_count
from rollbook_registry.backups.files import (
    KEEP_PREFIX,
    BackupFile,
    find_reference_backup,
    list_backups,
    list_kept_backups,
    locate_keep_marker,
    name_backup,
)
from rollbook_registry.backups.inventory import Inventory

LOCK_FILE: Final = ".lock"
UNNAMED_FILE: Final = ".next-backup"
"""The temporary name of a backup in progress. If a killed process leaves it, the next run replaces it."""

MAX_KEPT_BACKUPS: Final = 3
"""Limit on backups outside the rotation. Without it, daily bulk deletions would fill the volume."""


class BackupWriter(Protocol):
    """The exporter of ``rollbook-records``. Its inventory describes the file that it has written."""

    accepts_loss: bool
    inventory: Inventory

    @property
    def key_id(self) -> str: ...

    def read_earlier_export(self, path: Path) -> Inventory | None: ...

    async def write_file(self, path: Path, *, earlier: Inventory | None, earlier_name: str) -> int: ...


async def create_backup(exporter: BackupWriter, directory: Path, *, keep: int | None) -> str:
    """Create a backup and return a summary. Nothing is deleted unless the new backup is valid."""
    with _lock_directory(directory):
        backups = list_backups(directory)
        all_backups = list_backups(directory, include_compressed=True)

        earlier, earlier_name = None, ""
        reference = None if exporter.accepts_loss else find_reference_backup(all_backups)
        if reference is not None:
            earlier, earlier_name = exporter.read_earlier_export(reference.path), reference.path.name
            if earlier is None:
                # Even a backup that cannot be read shows that the store should not be empty.
                earlier = Inventory()
                earlier.is_unused = False

        # The final name contains the ID of the key, which is known only once the store is open.
        created_at, unnamed = time.time(), directory / UNNAMED_FILE
        count = await exporter.write_file(unnamed, earlier=earlier, earlier_name=earlier_name)
        is_shrinking = earlier is not None and exporter.inventory.lasting_count < earlier.lasting_count
        lost = 0 if earlier is None else len(exporter.inventory.find_suspicious_loss(earlier))
        del earlier  # Free its memory before another backup is read.
        if lost and reference is not None:
            # Do this first, because the loss cannot be detected once the new backup is the reference.
            locate_keep_marker(reference.path).write_text(f"{lost}\n")
        number = all_backups[-1].number + 1 if all_backups else 1
        path = unnamed.rename(directory / name_backup(number, created_at=created_at, key_id=exporter.key_id))
        sync_directory(directory)
        summary = f"{format_count(count, 'record')} backed up to {path}"
        if lost:
            summary += f"; warning: {earlier_name} is kept out of the rotation, {_explain_loss(lost)}"
        kept = _limit_kept_backups(directory, backups)
        backups = [backup for backup in backups if backup not in kept]

        # Records can disappear so gradually that each backup resembles the previous one. The oldest backup is
        # then the best copy of the lost records, so the second oldest is deleted instead.
        excess = 0 if keep is None else max(0, len(backups) + 1 - keep)
        if excess and not exporter.accepts_loss and (lost := _count_lost_since(exporter, backups[0], kept)):
            summary += f"; {backups.pop(0).path.name} is kept until you delete it, {_explain_loss(lost)}"
        elif is_shrinking and len(backups) > excess + 1:
            # While the number of records is falling, keep the oldest backup and delete the next oldest
            # instead, unless that is the most recent earlier backup.
            del backups[0]
        expired = backups[:excess]
        for backup in expired:
            backup.path.unlink(missing_ok=True)
    return f"{summary}; {format_count(len(expired), 'older backup')} deleted" if expired else summary


def _explain_loss(lost: int) -> str:
    return f"because the store no longer has {lost} of its records"


def _limit_kept_backups(directory: Path, backups: list[BackupFile]) -> list[BackupFile]:
    """Return the backups to keep, and put the other marked backups back into the rotation.

    The backups that precede the latest loss and the largest earlier losses are kept. Routine deletions, such
    as removing preview environments, therefore do not displace the backup from before a serious loss.
    """
    marked = list_kept_backups(backups)
    by_size = sorted(marked[:-1], key=_read_loss, reverse=True)
    kept = sorted(by_size[: MAX_KEPT_BACKUPS - 1] + marked[-1:])
    for marker in set(directory.glob(f"{KEEP_PREFIX}*")) - {locate_keep_marker(each.path) for each in kept}:
        marker.unlink()
    return kept


def _read_loss(backup: BackupFile) -> int:
    try:
        return int(locate_keep_marker(backup.path).read_text())
    except OSError, ValueError:
        return 0


def _count_lost_since(exporter: BackupWriter, backup: BackupFile, kept: list[BackupFile]) -> int:
    """Count the records that have disappeared since a backup, if their absence suggests data loss.

    If a later backup is being kept, count only the records that had already disappeared by then.
    """
    successor = next((each for each in kept if each.number > backup.number), None)
    try:
        earlier = exporter.read_earlier_export(backup.path)
        later = None if successor is None else exporter.read_earlier_export(successor.path)
    except OSError:
        return 0
    return 0 if earlier is None else len((later or exporter.inventory).find_suspicious_loss(earlier))


@contextlib.contextmanager
def _lock_directory(directory: Path) -> Iterator[None]:
    """Wait for any backup that is in progress, so that two backups never choose the same number."""
    with contextlib.ExitStack() as stack:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            # The lock file may be owned by root after a run with sudo. Read access is enough to lock it.
            path = directory / LOCK_FILE
            mode = "r" if path.exists() and not os.access(path, os.W_OK) else "a"
            fcntl.flock(stack.enter_context(path.open(mode)), fcntl.LOCK_EX)
        except OSError as error:
            text = f"cannot use --backup-dir {directory} ({error.strerror}): must be a writable directory"
            raise Problem("bad_value", text, field="--backup-dir") from None
        yield

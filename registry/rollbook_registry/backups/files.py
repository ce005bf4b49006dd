"""The names of the files in a backup directory.

A file receives its name only after it has been validated, so a listing of the directory is the complete state
of the schedule. Backups are ordered by their numbers rather than their times, so that a wrong clock cannot
make a new backup look like the oldest.
"""

from __future__ import annotations

import contextlib
import os
import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook_common.api.encryption import NO_KEY

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_NAME_REGEX: Final = re.compile(r"records-([0-9]{6,15})-([0-9]{8}T[0-9]{6}Z)(?:-key-([0-9a-f]{8}))?\.jsonl")
_CLOSING_LINE_REGEX: Final = re.compile(rb'"records":[0-9]+\}\s*\Z')
_TAIL_BYTES: Final = 64


class BackupFile(NamedTuple):
    number: int
    created_at: float
    key_id: str
    """The key that encrypts the backup, or `NO_KEY`."""
    path: Path


def name_backup(number: int, *, created_at: float, key_id: str) -> str:
    key = "" if key_id == NO_KEY else f"-key-{key_id}"
    return f"records-{number:06}-{datetime.fromtimestamp(created_at, UTC):%Y%m%dT%H%M%SZ}{key}.jsonl"


def list_backups(directory: Path) -> list[BackupFile]:
    """Return the backups in a directory, oldest first. All other files are left alone."""
    backups = []
    for path in directory.iterdir() if directory.exists() else ():
        if found := _NAME_REGEX.fullmatch(path.name):
            try:
                created_at = datetime.fromisoformat(found[2]).timestamp()
            except ValueError:
                continue
            backups.append(BackupFile(int(found[1]), created_at, found[3] or NO_KEY, path))
    return sorted(backups)


def find_newest_complete(backups: Sequence[BackupFile]) -> BackupFile | None:
    """Skip the backups that have lost their closing line, for example in an incomplete copy of the volume."""
    for backup in reversed(backups):
        with contextlib.suppress(FileNotFoundError), backup.path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            if _CLOSING_LINE_REGEX.search(file.read()):
                return backup
    return None

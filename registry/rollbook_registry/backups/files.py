"""The names of the files in a backup directory, and which of those files are good backups.

A file receives its name only after it has been validated, so a listing of the directory is the complete state
of the schedule. Backups are ordered by their numbers rather than their times, so that a wrong clock cannot
make a new backup look like the oldest.
"""

import functools
import gzip
import re
import zlib
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Final, NamedTuple, cast

import msgspec

from rollbook_common.api.encryption import NO_KEY
from rollbook_registry.storage.core.interface import MAX_BATCH_BYTES
from rollbook_registry.storage.generated_records import is_generated
from rollbook_registry.storage.store_identity import Evidence

_NAME_REGEX: Final = re.compile(r"records-([0-9]{6,15})-([0-9]{8}T[0-9]{6}Z)(?:-key-([0-9a-f]{8}))?\.jsonl")
KEEP_PREFIX: Final = ".keep-"
_COMPRESSED_SUFFIXES: Final = frozenset({".gz", ".bz2", ".lz4", ".xz", ".zip", ".zst"})
GZIP_ERRORS: Final = (gzip.BadGzipFile, EOFError, zlib.error)
_MAX_LINE_BYTES: Final = 4 * MAX_BATCH_BYTES


class _BackupLine(msgspec.Struct):
    """The fields of a line that are never encrypted (see `tools.records.export_format`)."""

    key: str = ""
    installation: str = ""
    records: int | None = None


class BackupContent(NamedTuple):
    """A summary of a backup. ``fault`` is a phrase such as "is compressed", or empty for a good backup."""

    fault: str
    has_user_data: bool = False
    installation: str = ""


class BackupFile(NamedTuple):
    number: int
    created_at: float
    key_id: str
    """The key that encrypts the backup, or `NO_KEY`."""
    path: Path


def name_backup(number: int, *, created_at: float, key_id: str) -> str:
    key = "" if key_id == NO_KEY else f"-key-{key_id}"
    return f"records-{number:06}-{datetime.fromtimestamp(created_at, UTC):%Y%m%dT%H%M%SZ}{key}.jsonl"


def is_backup_name(name: str) -> bool:
    return _NAME_REGEX.fullmatch(name) is not None


def list_backups(directory: Path, *, include_compressed: bool = False) -> list[BackupFile]:
    """Return the backups in a directory, oldest first. All other files are left alone.

    Compressed backups are never rotated or restored, but they can be included to detect data loss.
    """
    backups = []
    for path in directory.iterdir() if directory.exists() else ():
        name = path.stem if include_compressed and path.suffix in _COMPRESSED_SUFFIXES else path.name
        if found := _NAME_REGEX.fullmatch(name):
            try:
                created_at = datetime.fromisoformat(found[2]).timestamp()
            except ValueError:
                continue
            backups.append(BackupFile(int(found[1]), created_at, found[3] or NO_KEY, path))
    return sorted(backups)


def locate_keep_marker(backup: Path) -> Path:
    """Return the file that keeps a backup out of the rotation. It contains the number of lost records."""
    return backup.with_name(KEEP_PREFIX + backup.name)


def list_kept_backups(backups: Sequence[BackupFile]) -> list[BackupFile]:
    return [backup for backup in backups if locate_keep_marker(backup.path).exists()]


def find_newest_good(backups: Sequence[BackupFile]) -> BackupFile | None:
    """Return the newest valid backup. Restores, status reports, and store checks all use this one."""
    return next((backup for backup in reversed(backups) if not inspect_backup(backup.path).fault), None)


def find_reference_backup(backups: Sequence[BackupFile]) -> BackupFile | None:
    """Return the newest good backup or, if there is none, the newest that still shows some user data."""
    damaged = (backup for backup in reversed(backups) if inspect_backup(backup.path).has_user_data)
    return find_newest_good(backups) or next(damaged, None)


def find_backup_evidence(directory: Path) -> Evidence | None:
    backup = find_reference_backup(list_backups(directory, include_compressed=True))
    if backup is None or not (content := inspect_backup(backup.path)).has_user_data:
        return None
    return Evidence(content.installation, str(backup.path))


def open_backup(path: Path) -> IO[bytes]:
    """Open a backup for inspection. Reading a damaged gzip file raises one of `GZIP_ERRORS`."""
    if path.suffix == ".gz" and is_backup_name(path.stem):
        return cast("IO[bytes]", gzip.open(path))
    return path.open("rb")


def inspect_backup(path: Path) -> BackupContent:
    """Check that a backup is complete, as copying the volume can truncate it. Needs no encryption key."""
    if path.suffix in _COMPRESSED_SUFFIXES - {".gz"}:
        return BackupContent("is compressed", has_user_data=True)
    try:
        stat = path.stat()
        return _read_backup(path, (stat.st_ino, stat.st_size, stat.st_ctime_ns))
    except FileNotFoundError:
        return BackupContent("was deleted")
    except GZIP_ERRORS:
        return BackupContent("cannot be decompressed", has_user_data=True)
    except OSError as error:
        return BackupContent(f"cannot be read ({error.strerror})", has_user_data=True)


@functools.lru_cache(maxsize=16)
def _read_backup(path: Path, _version: object) -> BackupContent:
    count, has_user_data = 0, False
    decode = msgspec.json.Decoder(_BackupLine).decode
    with open_backup(path) as file:
        while data := file.readline(_MAX_LINE_BYTES):
            try:
                line = decode(data)
            except msgspec.MsgspecError, UnicodeError, RecursionError:
                break
            if line.records is None:
                count += 1
                has_user_data = has_user_data or not is_generated(line.key)
            elif line.records == count and not file.read(_MAX_LINE_BYTES).strip():
                return BackupContent("", has_user_data, line.installation)
    return BackupContent("is truncated or corrupted", has_user_data)

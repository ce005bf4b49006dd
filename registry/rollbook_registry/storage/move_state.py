"""Reads and writes a data directory's record of moves between SQLite and etcd.

The *marker* is a text file that says where the records are. It takes the name of the database's write-ahead
log, because the registry refuses to create a new database next to an existing log.

The *baseline* lists the values that the database and etcd had in common at their last move, which reveals
what each side has changed since. It is stored in extra tables of the database, so it stays with the records
when the file is renamed or copied and never applies to a different file. The registry ignores these tables.
"""

import contextlib
import os
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

import xxhash

from rollbook_common.files.durable_files import ReplaceableFile
from rollbook_registry.storage.core.encryption import RESERVED_KEYS
from rollbook_registry.storage.core.interface import StoreOpenError, StoreOutcome
from rollbook_registry.storage.etcd.core.copy_names import ORIGIN_KEY
from rollbook_registry.storage.generated_records import IDENTITY_KEY, are_all_generated
from rollbook_registry.storage.sqlite.store import MOVED_SUFFIX

_MARKER_START: Final = b"The durable records of this registry are stored in "
_MARKER_END: Final = "\nDo not delete this file. It prevents a registry from starting here without them.\n"
_MAX_MARKER_BYTES: Final = 16 * 1024


class Baseline(NamedTuple):
    digests: Mapping[str, frozenset[bytes]]
    """The digest of each record. While a move is writing a record, this lists every value it may have."""
    is_in_use: bool
    """Whether the database holds the current records, as opposed to having been moved to etcd."""


class DatabaseSummary(NamedTuple):
    """What a SQLite file contains. The defaults describe a file that is missing or unreadable."""

    records: int = 0
    is_unused: bool = True
    has_lasting_records: bool = False
    """Whether it contains records that outlive a deletion (configuration history) or are never deleted."""
    is_in_use: bool = False
    """Whether its baseline says that it holds the current records."""
    origin: str = ""
    """For the local copy of etcd, the description of its key prefix."""
    modified_at: int = 0


def moved_path(file: Path) -> Path:
    return file.with_name(file.name + MOVED_SUFFIX)


def log_path(file: Path) -> Path:
    return file.with_name(file.name + "-wal")


def digest_value(value: bytes | None) -> bytes:
    """Return the digest of a record's value, or empty bytes for a record that does not exist."""
    return b"" if value is None else xxhash.xxh3_128_digest(value)


def describe_etcd(endpoints: Sequence[str], prefix: str) -> str:
    return f"etcd at {','.join(endpoints)} (prefix {prefix})"


# --- the marker ------------------------------------------------------------------------------------------


def read_marker(file: Path) -> str:
    """Return the location stored in a database's marker, or an empty string if there is no marker."""
    try:
        with log_path(file).open("rb") as marker:
            start = marker.read(_MAX_MARKER_BYTES)
    except OSError:
        return ""
    if not start.startswith(_MARKER_START):
        return ""
    return start.removeprefix(_MARKER_START).partition(b"\n")[0].decode(errors="replace")


def write_marker(file: Path, place: str) -> None:
    """Write the marker. If the database still exists, SQLite discards the marker as an invalid log."""
    current = read_marker(file)
    if not current and log_path(file).exists():
        raise StoreOpenError(
            StoreOutcome.REFUSED, f"{log_path(file)} may contain records that are not in {file} yet"
        )
    if current != place:
        ReplaceableFile(log_path(file)).save_bytes(_MARKER_START + os.fsencode(place + _MARKER_END))


def remove_marker(file: Path) -> None:
    if read_marker(file):
        log_path(file).unlink()


# --- the database ----------------------------------------------------------------------------------------


def summarize_database(file: Path) -> DatabaseSummary:
    """Inspect a database without loading its values. Reporting a damaged file is left to the store."""
    if not file.exists():
        return DatabaseSummary()
    try:
        modified_at = max(path.stat().st_mtime_ns for path in (file, log_path(file)) if path.exists())
        with _connect(file) as connection:
            rows = connection.execute("SELECT key FROM records")
            hidden = {ORIGIN_KEY, IDENTITY_KEY, *RESERVED_KEYS}
            keys = [key for (key,) in rows if key not in hidden]
            origin = connection.execute("SELECT value FROM records WHERE key = ?", (ORIGIN_KEY,)).fetchone()
            is_in_use = _select_in_use(connection)
    except OSError:
        return DatabaseSummary()
    # Closing the file applies the log of a killed registry. That must not make the file look recently used.
    with contextlib.suppress(OSError):
        os.utime(file, ns=(modified_at, modified_at))
    return DatabaseSummary(
        records=len(keys),
        is_unused=are_all_generated(keys),
        has_lasting_records=any(str(key).startswith(("config", "key/")) for key in keys),
        is_in_use=bool(is_in_use),
        origin=bytes(origin[0]).decode(errors="replace") if origin else "",
        modified_at=modified_at,
    )


def read_baseline(file: Path) -> Baseline | None:
    with _connect(file) as connection:
        is_in_use = _select_in_use(connection)
        if is_in_use is None:
            return None
        digests: dict[str, frozenset[bytes]] = {}
        for key, digest in connection.execute("SELECT key, digest FROM move_baseline"):
            digests[key] = digests.get(key, frozenset()) | {digest}
        return Baseline(digests, is_in_use)


def write_baseline(file: Path, baseline: Baseline) -> None:
    rows = ((key, digest) for key, digests in baseline.digests.items() for digest in digests)
    with _connect(file) as connection:
        connection.execute("BEGIN IMMEDIATE")
        for table, columns in (("move_state", "in_use INTEGER"), ("move_baseline", "key TEXT, digest BLOB")):
            connection.execute(f"DROP TABLE IF EXISTS {table}")
            connection.execute(f"CREATE TABLE {table} ({columns})")
        connection.execute("INSERT INTO move_state VALUES (?)", (baseline.is_in_use,))
        connection.executemany("INSERT INTO move_baseline VALUES (?, ?)", rows)
        connection.execute("COMMIT")


def _select_in_use(connection: sqlite3.Connection) -> bool | None:
    if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'move_state'").fetchall():
        return None
    return bool(connection.execute("SELECT max(in_use) FROM move_state").fetchone()[0])


@contextlib.contextmanager
def _connect(file: Path) -> Iterator[sqlite3.Connection]:
    address = f"file:{quote(str(file))}?mode=rw"
    try:
        with contextlib.closing(
            sqlite3.connect(address, uri=True, isolation_level=None, timeout=1)
        ) as opened:
            # Like the store, use neither shared memory nor temporary files.
            for pragma in ("locking_mode = EXCLUSIVE", "synchronous = FULL", "temp_store = MEMORY"):
                opened.execute(f"PRAGMA {pragma}")
            yield opened
    except sqlite3.Error as error:
        raise StoreOpenError(StoreOutcome.IO_ERROR, f"{file}: {error}") from error

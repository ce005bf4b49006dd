"""Blocking access to the SQLite database of durable records.

Everything here runs in the store's database thread (see `store`), and the process holds an exclusive lock on
the file.

Each row has a checksum, which detects corruption and is used to evaluate preconditions. The XOR of all
checksums serves as a digest of the whole database. When the file is reopened after an error, the digest shows
whether it is unchanged, contains a transaction whose commit appeared to fail, or has been replaced.
"""

import asyncio
import contextlib
import errno
import functools
import os
import sqlite3
import weakref
from collections.abc import Generator, Mapping, Sequence
from itertools import batched
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import xxhash

from rollbook_common.files.durable_files import PRIVATE_FILE_MODE, sync_directory
from rollbook_registry.storage.core.encryption import STATE_KEY
from rollbook_registry.storage.core.interface import (
    MAX_BATCH_BYTES,
    KeyChange,
    StoreOpenError,
    StoreOutcome,
)
from rollbook_registry.storage.disk_space import advise_on_space, format_mib, measure_room
from rollbook_registry.storage.sqlite.snapshot import SqliteSnapshot

APPLICATION_ID: Final = 0x526C626B  # "Rlbk", stored in the SQLite file header
SCHEMA_VERSION: Final = 1
ENCRYPTED_SCHEMA_VERSION: Final = 2
"""The version of a file that contains `STATE_KEY`."""

BUSY_TIMEOUT: Final = 1.0
MAX_PATH_BYTES: Final = 500
"""SQLite limits absolute paths to 512 bytes, including the suffixes of its journal files."""
MAX_PARAMETERS: Final = 150
"""Maximum parameters per statement, a multiple of the number of columns. SQLite copies all their values."""
PAGE_BYTES: Final = 1024 * 1024
"""A page of records ends once its values reach this size."""

_SCHEMA_SQL: Final = f"""
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = {SCHEMA_VERSION};
CREATE TABLE records (key TEXT PRIMARY KEY, value BLOB NOT NULL, sum BLOB NOT NULL) WITHOUT ROWID;
"""

# Aggregate the result into one row. The thread releases the GIL for each row that it fetches, and then has to
# wait for the event loop to give it back. The join avoids the temporary index that IN would build.
_READ_CHECKSUMS_SQL: Final = (
    "SELECT group_concat(char(0) || hex(sum) || key, '') FROM (VALUES *) CROSS JOIN records ON key = column1"
)
_CHECKSUM_DIGITS: Final = 16
_DELETE_SQL: Final = "DELETE FROM records WHERE key IN (*)"
_WRITE_SQL: Final = (
    "INSERT INTO records VALUES * ON CONFLICT (key) DO UPDATE SET value = excluded.value, sum = excluded.sum"
)

_PRAGMAS: Final = (
    # This must come first, so that SQLite uses no shared memory and holds its lock until the file is closed.
    "locking_mode = EXCLUSIVE",
    "synchronous = FULL",
    # On macOS, a plain fsync does not flush the drive's cache.
    "fullfsync = ON",
    "checkpoint_fullfsync = ON",
    # The threshold is in pages. Writers stall during a checkpoint, but the log is reused afterward instead of
    # growing, which makes each fsync faster.
    "wal_autocheckpoint = 4000",
    # A statement that changes more than 64 KiB would otherwise spill its undo journal to a temporary file,
    # and a container with a read-only root file system has no directory for that.
    "temp_store = MEMORY",
    "cell_size_check = ON",
    "trusted_schema = OFF",
)

_OUTCOMES_BY_ERROR_CODE: Final = {
    sqlite3.SQLITE_FULL: StoreOutcome.DISK_FULL,
    sqlite3.SQLITE_READONLY: StoreOutcome.READ_ONLY,
    sqlite3.SQLITE_PERM: StoreOutcome.READ_ONLY,
    sqlite3.SQLITE_BUSY: StoreOutcome.LOCKED,
    sqlite3.SQLITE_LOCKED: StoreOutcome.LOCKED,
    sqlite3.SQLITE_CORRUPT: StoreOutcome.DAMAGED,
    sqlite3.SQLITE_NOTADB: StoreOutcome.DAMAGED,
}

_DAMAGED_FILE_ADVICE: Final = (
    "restore it from a backup, or move it and its -wal file away to start without durable records (see "
    "docs/guides/repair-storage.md for how to salvage records)"
)


class JobResult(NamedTuple):
    outcome: StoreOutcome
    text: str = ""
    may_be_committed: bool = False


_SUCCESS: Final = JobResult(StoreOutcome.COMMITTED)


class DatabaseJob:
    """A job for the thread, which sets ``result``. The event loop then passes the result to ``future``."""

    result = JobResult(StoreOutcome.CLOSED)
    size = 0

    def __init__(self) -> None:
        self.future: asyncio.Future[JobResult] = asyncio.get_running_loop().create_future()


class WriteJob(DatabaseJob):
    def __init__(self, changes: Sequence[KeyChange], expect: Mapping[str, bytes | None], size: int) -> None:
        super().__init__()
        self.changes = changes
        self.expect = expect
        self.size = size


class ReadJob(DatabaseJob):
    def __init__(self, key: str) -> None:
        super().__init__()
        self.key = key
        self.value: bytes | None = None


class PageJob(DatabaseJob):
    """Reads the next page of a snapshot."""

    def __init__(self, snapshot: SqliteSnapshot, *, limit: int) -> None:
        super().__init__()
        self.snapshot = snapshot
        self.limit = limit
        self.records: list[KeyChange] = []


class ProbeJob(DatabaseJob):
    """Tests whether the database can be written, without changing any record."""


class VacuumJob(DatabaseJob):
    """Replaces the file with one that contains only the current records."""


type _Transaction = tuple[dict[str, bytes | None], int]
"""The changes of a transaction, and the digest of the database once they are committed."""


class SqliteDatabase:
    """The database file. It is not thread-safe. Error messages refer to its location as ``setting``.

    If ``is_cache`` is true, the file is verified again whenever another process has modified it. SQLite would
    otherwise keep using its cached pages, and the damage would go unnoticed until the next start.
    """

    def __init__(self, path: Path, *, setting: str, is_cache: bool = False) -> None:
        self.path = path
        self._is_cache = is_cache
        self._modified_at = 0
        self._snapshots: list[weakref.ref[SqliteSnapshot]] = []
        """Readers abandon snapshots on the event loop, and a WeakSet is not safe to share between threads."""
        self.commits = 0
        self.has_uncheckpointed_commits = False
        self._setting = setting
        self._connection: sqlite3.Connection | None = None
        self._inode = (0, 0)
        self._digest = 0
        """The XOR of all checksums, used to verify that a reopened file contains the same records."""
        self._in_doubt: _Transaction | None = None
        """A transaction whose COMMIT failed but may have reached the file. Reopening the file resolves it."""
        self._committed_changes: list[KeyChange] = []
        self._failed_write_bytes = 0

    def open_file(self) -> int:
        """Open or create the file, verify every record, and return the number of records."""
        try:
            self._create_file()
            self._connection, count, self._digest = self._open_connection()
        except (sqlite3.Error, OSError) as error:
            raise self._make_open_error(error) from error
        # A crash during a vacuum leaves a copy of the records behind.
        with contextlib.suppress(OSError):
            _remove_new_file(_sibling_path(self.path.resolve(), ".new"))
        self._note_own_modification()
        return count

    def run_jobs(self, jobs: Sequence[DatabaseJob]) -> None:
        """Commit the writes, in one transaction if possible, then run the other jobs. Set each result."""
        writes = [job for job in jobs if isinstance(job, WriteJob)]
        if writes and (connection := self._connect_or_fail(writes)):
            self._run_write_jobs(connection, writes)
            self._note_own_modification()
        # A failed write closes the connection, so the reads may have to reopen it.
        others = [job for job in jobs if not isinstance(job, WriteJob)]
        if others and self._connect_or_fail(others):
            for job in others:
                if self._connection is None:
                    job.result = JobResult(
                        StoreOutcome.IO_ERROR, f"{self.path} was closed after a previous operation failed"
                    )
                elif isinstance(job, ReadJob | PageJob):
                    job.result = self._run_read_job(self._connection, job)
                elif isinstance(job, VacuumJob):
                    job.result = self._run_vacuum(self._connection)
                else:
                    job.result = self._run_probe(self._connection)
                    self._note_own_modification()

    def take_committed_changes(self) -> list[KeyChange]:
        """Return the changes committed since the last call, in order, including recovered transactions."""
        changes, self._committed_changes = self._committed_changes, []
        return changes

    def checkpoint_log(self) -> JobResult:
        """Move the write-ahead log into the file. If that fails, the log still holds every commit."""
        self.has_uncheckpointed_commits = False
        if self._connection is not None:
            try:
                is_intact = not self._was_modified_externally()
                _checkpoint(self._connection)
                if is_intact:
                    self._note_own_modification()
            except sqlite3.Error as error:
                return JobResult(_classify_error(error), f"{self.path}: checkpoint failed: {error}")
        return _SUCCESS

    def close(self) -> None:
        if self._connection is not None:
            with contextlib.suppress(sqlite3.Error):
                self._connection.close()
            self._connection = None

    # --- opening ---------------------------------------------------------------------------------------

    def _create_file(self) -> None:
        if self.path.exists():
            return
        if _sibling_path(self.path, "-wal").exists():
            raise StoreOpenError(
                StoreOutcome.DAMAGED,
                f"{self.path} is missing, but its write-ahead log {self.path.name}-wal exists; restore the "
                "database (see docs/guides/repair-storage.md), or, unless the records were moved to etcd, "
                "remove the log to start without durable records",
            )
        # Create the database under a temporary name, so that a crash cannot leave an incomplete file.
        new = _sibling_path(self.path, ".new")
        _remove_new_file(new)
        new.touch(mode=PRIVATE_FILE_MODE)
        with contextlib.closing(sqlite3.connect(new, isolation_level=None)) as connection:
            connection.executescript(_SCHEMA_SQL)
        new.rename(self.path)
        sync_directory(self.path.parent)

    def _open_connection(self) -> tuple[sqlite3.Connection, int, int]:
        # Do this first, because another process can replace the file while this one waits for the lock.
        status = self.path.stat()
        connection = sqlite3.connect(
            f"file:{quote(str(self.path))}?mode=rw", uri=True, isolation_level=None, timeout=BUSY_TIMEOUT
        )
        try:
            for pragma in _PRAGMAS:
                connection.execute(f"PRAGMA {pragma}")
            if self._is_cache:
                # Some builds overwrite freed pages by default, which sends all of them through the log.
                connection.execute("PRAGMA secure_delete = FAST")
            self._check_database(connection)
            self._inode = (status.st_dev, status.st_ino)
            self.has_uncheckpointed_commits = True
            return connection, *self._verify_records(connection)
        except BaseException:
            connection.close()
            raise

    def _check_database(self, connection: sqlite3.Connection) -> None:
        if _run_pragma(connection, "application_id") != APPLICATION_ID:
            raise StoreOpenError(
                StoreOutcome.DAMAGED, f"{self.path} is not a Rollbook database; {_DAMAGED_FILE_ADVICE}"
            )
        version = _run_pragma(connection, "user_version")
        if version not in {SCHEMA_VERSION, ENCRYPTED_SCHEMA_VERSION}:
            raise StoreOpenError(
                StoreOutcome.NEWER,
                f"{self.path} uses schema {version}, but this version only supports schemas up to "
                f"{ENCRYPTED_SCHEMA_VERSION}; run the version that wrote the file",
            )
        if _run_pragma(connection, "journal_mode = WAL") != "wal":
            raise StoreOpenError(
                StoreOutcome.IO_ERROR,
                f"{self.path} is on a file system that does not support SQLite's write-ahead log; point "
                f"{self._setting} to a different file system",
            )
        found = _run_pragma(connection, "quick_check(1)")
        if found != "ok":
            raise self._make_damaged_error(str(found))

    def _verify_records(self, connection: sqlite3.Connection) -> tuple[int, int]:
        """Return the number of records and their digest."""
        count = digest = 0
        for _, checksum in self._iter_records(connection, after=None):
            count += 1
            digest ^= int.from_bytes(checksum)
        return count, digest

    def _iter_records(
        self, connection: sqlite3.Connection, *, after: str | None
    ) -> Generator[tuple[KeyChange, bytes]]:
        if after is None:
            rows = connection.execute("SELECT key, value, sum FROM records ORDER BY key")
        else:
            rows = connection.execute(
                "SELECT key, value, sum FROM records WHERE key > ? ORDER BY key", (after,)
            )
        # An unfinished statement would keep a read transaction open, which prevents checkpoints.
        with contextlib.closing(rows):
            for key, value, known in rows:
                if (
                    not isinstance(key, str)
                    or not isinstance(value, bytes)
                    or _compute_checksum(key, value) != known
                ):
                    raise self._make_damaged_error(f"the record {key!r} does not match its checksum")
                # Pages are looked up by key, so records that are out of order could be skipped.
                if after is not None and key <= after:
                    raise self._make_damaged_error(f"the record {key!r} is out of order")
                after = key
                yield KeyChange(key, value), known

    def _note_own_modification(self) -> None:
        if self._is_cache:
            with contextlib.suppress(OSError):
                self._modified_at = self.path.stat().st_mtime_ns

    def _was_modified_externally(self) -> bool:
        try:
            return self._is_cache and self.path.stat().st_mtime_ns != self._modified_at
        except OSError:
            return True

    def _connect_or_fail(self, jobs: Sequence[DatabaseJob]) -> sqlite3.Connection | None:
        """Return the connection, or fail the jobs if the file cannot be opened. The next job tries again."""
        try:
            return self._get_connection()
        except (sqlite3.Error, OSError) as error:
            result = self._make_failed_result(error)
            for job in jobs:
                job.result = result
            return None

    def _get_connection(self) -> sqlite3.Connection:
        """Return the connection, reopening it after a failure or if the file has been replaced."""
        if self._connection is not None:
            try:
                status = self.path.stat()
                current_inode = (status.st_dev, status.st_ino)
            except FileNotFoundError:
                current_inode = None
            if current_inode == self._inode and not self._was_modified_externally():
                return self._connection
            # The open file has been unlinked, so anything written to it would be lost when the process exits.
            self.close()
        if not self.path.exists():
            raise StoreOpenError(StoreOutcome.REPLACED, f"{self.path} was moved or deleted; restore the file")
        connection, _, digest = self._open_connection()
        if digest != self._digest:
            try:
                self._recover_transaction(connection, digest)
            except BaseException:
                connection.close()
                raise
        self._in_doubt = None
        self._connection = connection
        self._note_own_modification()
        return connection

    def _recover_transaction(self, connection: sqlite3.Connection, digest: int) -> None:
        """Accept a file with unexpected records only if they are the result of the last failed COMMIT."""
        changes, expected = self._in_doubt or ({}, None)
        if digest != expected:
            raise StoreOpenError(
                StoreOutcome.REPLACED,
                f"{self.path} was replaced by a file with different records; restore the original file, or "
                "restart the registry to use the new one",
            )
        # After a failed fsync, the transaction may exist only in the page cache. Write it again, or a power
        # failure could truncate the log at this point and discard later, acknowledged commits.
        _checkpoint(connection)
        self._digest = digest
        self._committed_changes += map(KeyChange._make, changes.items())

    # --- reading and writing ---------------------------------------------------------------------------

    def _run_read_job(self, connection: sqlite3.Connection, job: ReadJob | PageJob) -> JobResult:
        try:
            if isinstance(job, ReadJob):
                job.value = _select_value(connection, job.key)
            elif not job.snapshot.has_expired:
                job.records = self._read_page(connection, job.snapshot, job.limit)
        except (sqlite3.Error, StoreOpenError) as error:
            self.close()
            return self._make_failed_result(error)
        return _SUCCESS

    def _read_page(
        self, connection: sqlite3.Connection, snapshot: SqliteSnapshot, limit: int
    ) -> list[KeyChange]:
        if snapshot.position is None:
            self._snapshots = [*map(weakref.ref, self._list_snapshots()), weakref.ref(snapshot)]
        records: list[KeyChange] = []
        size = 0
        with contextlib.closing(self._iter_records(connection, after=snapshot.position)) as rows:
            for record, _ in rows:
                records.append(record)
                size += len(record.value or b"")
                if len(records) == limit or size >= PAGE_BYTES:
                    return snapshot.restore_page(records, is_last=False)
        return snapshot.restore_page(records, is_last=True)

    def _list_snapshots(self) -> list[SqliteSnapshot]:
        return [snapshot for reference in self._snapshots if (snapshot := reference()) is not None]

    def _run_probe(self, connection: sqlite3.Connection) -> JobResult:
        try:
            _checkpoint(connection)
            # A nearly full disk still accepts a small commit, so also check that the failed write would fit.
            _write_scratch_file(_sibling_path(self.path, ".probe"), self._failed_write_bytes)
            # Rewriting the header is a real commit that leaves the records alone.
            connection.execute(f"PRAGMA user_version = {_run_pragma(connection, 'user_version')}")
        except (sqlite3.Error, OSError) as error:
            failed = self._make_failed_result(error)
            self._reset_after_failure(connection, failed)
            return failed
        self.has_uncheckpointed_commits = True
        self._failed_write_bytes = 0
        return _SUCCESS

    def _run_vacuum(self, connection: sqlite3.Connection) -> JobResult:
        """Copy the records to a new file, because a plain ``VACUUM`` would build its copy in memory."""
        path = self.path.resolve()
        new = _sibling_path(path, ".new")
        try:
            _remove_new_file(new)
            _checkpoint(connection)
            status = path.stat()
            if measure_room(path.parent) < status.st_size:
                return JobResult(
                    StoreOutcome.REFUSED,
                    f"{path.parent} has no room for a second copy of the database "
                    f"({format_mib(status.st_size)}); {advise_on_space(path.parent)}",
                )
            new.touch(mode=PRIVATE_FILE_MODE)
            with contextlib.suppress(PermissionError, AttributeError):  # only root needs this, on Unix
                os.chown(new, status.st_uid, status.st_gid)
            new.chmod(status.st_mode)
            connection.execute("VACUUM INTO ?", (str(new),))
            with new.open("rb+") as file:
                os.fsync(file.fileno())
            # The log is empty, so it cannot be applied to the wrong file after a crash.
            new.replace(path)
            self.close()
            sync_directory(path.parent)
            self._get_connection()
        except (sqlite3.Error, OSError) as error:
            self.close()
            with contextlib.suppress(OSError):
                _remove_new_file(new)
            return self._make_failed_result(error)
        return _SUCCESS

    def _reset_after_failure(self, connection: sqlite3.Connection, failed: JobResult) -> None:
        """Roll back, and close the connection unless the disk was merely full."""
        if not _roll_back(connection) or failed.outcome is not StoreOutcome.DISK_FULL:
            self.close()

    def _run_write_jobs(self, connection: sqlite3.Connection, writes: Sequence[WriteJob]) -> None:
        try:
            for snapshot in self._list_snapshots():
                keys = (change.key for write in writes for change in write.changes)
                snapshot.save_values(keys, functools.partial(_select_value, connection))
            results, changes, digest = _prepare_transaction(connection, writes, self._digest)
            self._in_doubt = changes, digest
            connection.execute("COMMIT")
        except sqlite3.Error as error:
            failed = self._make_failed_result(error)
            self._reset_after_failure(connection, failed)
            if failed.outcome is StoreOutcome.DISK_FULL:
                self._in_doubt = None  # the commit record did not fit in the log
            if self._connection is not None and len(writes) > 1:
                # Retry each write separately, so that only the writes that do not fit on the disk fail.
                for write in writes:
                    self._run_write_job_alone(connection, write)
                return
            size = sum(len(value or b"") for write in writes for _, value in write.changes)
            self._failed_write_bytes = max(self._failed_write_bytes, min(size, MAX_BATCH_BYTES))
            for write in writes:
                write.result = failed._replace(may_be_committed=self._in_doubt is not None)
            return
        self._in_doubt = None
        self.commits += 1
        self.has_uncheckpointed_commits = True
        self._digest = digest
        for write, result in zip(writes, results, strict=True):
            write.result = result
            if result is _SUCCESS:
                self._committed_changes += write.changes

    def _run_write_job_alone(self, connection: sqlite3.Connection, write: WriteJob) -> None:
        if self._connection is None:
            write.result = JobResult(
                StoreOutcome.IO_ERROR, f"{self.path} was closed after a previous operation failed"
            )
        else:
            self._run_write_jobs(connection, [write])

    # --- errors ----------------------------------------------------------------------------------------

    def _make_damaged_error(self, what: str) -> StoreOpenError:
        return StoreOpenError(
            StoreOutcome.DAMAGED, f"{self.path} is corrupted ({what}); {_DAMAGED_FILE_ADVICE}"
        )

    def _make_failed_result(self, error: Exception) -> JobResult:
        if isinstance(error, StoreOpenError):
            return JobResult(error.outcome, str(error))
        return JobResult(_classify_error(error), f"{self.path}: {error}")

    def _make_open_error(self, error: Exception) -> StoreOpenError:
        if isinstance(error, StoreOpenError):
            return error
        outcome = _classify_error(error)
        if outcome is StoreOutcome.DAMAGED:
            return self._make_damaged_error(str(error))
        text = {
            StoreOutcome.LOCKED: (
                f"{self.path} is in use by another process, such as a registry or a backup; try again after "
                f"it exits, or choose a different {self._setting}"
            ),
            StoreOutcome.READ_ONLY: f"cannot write {self.path} ({error}): {self._setting} must be writable",
        }.get(outcome) or (
            self._explain_access_error() or f"cannot open {self.path} ({error}); check {self._setting}"
        )
        return StoreOpenError(outcome, text)

    def _explain_access_error(self) -> str:
        """Work out why the database cannot be opened, since SQLite reports neither the file nor the cause."""
        if len(os.fsencode(os.path.realpath(self.path))) > MAX_PATH_BYTES:
            return (
                f"cannot open {self.path}: SQLite does not support paths longer than {MAX_PATH_BYTES} "
                f"bytes; choose a shorter {self._setting}"
            )
        # Check access without opening the files, because closing them would release SQLite's POSIX locks.
        for path in (self.path, _sibling_path(self.path, "-wal")):
            if path.is_dir():
                return f"{path} is a directory, not a file; move it away"
            if path.exists() and not os.access(path, os.R_OK | os.W_OK):
                owner = path.stat().st_uid
                return (
                    f"cannot access {path}, which is owned by user {owner}; give the registry's user read "
                    "and write permission"
                )
        return ""


def _prepare_transaction(
    connection: sqlite3.Connection, writes: Sequence[WriteJob], digest: int
) -> tuple[list[JobResult], dict[str, bytes | None], int]:
    """Begin a transaction and execute the writes whose preconditions hold. The caller commits it.

    The writes are combined into a few statements, because the thread may wait several milliseconds for the
    GIL after each statement.
    """
    connection.execute("BEGIN IMMEDIATE")
    checksums = _select_checksums(connection, writes)
    changed: dict[str, bytes | None] = {}
    results = []
    for write in writes:
        for key, value in write.expect.items():
            if checksums[key] != _compute_checksum(key, value):
                text = f"{key} was modified concurrently; read it again and retry"
                results.append(JobResult(StoreOutcome.CONFLICT, text))
                break
        else:
            for key, value in write.changes:
                old, checksums[key] = checksums[key], _compute_checksum(key, value)
                digest ^= int.from_bytes(old) ^ int.from_bytes(checksums[key])
                changed[key] = value
            results.append(_SUCCESS)
    deleted: list[object] = []
    written: list[object] = []
    for key, value in changed.items():
        if value is None:
            deleted.append(key)
        else:
            written += key, value, checksums[key]
    _execute_for_rows(connection, _DELETE_SQL, "(?)", deleted)
    _execute_for_rows(connection, _WRITE_SQL, "(?,?,?)", written)
    if STATE_KEY in changed:
        version = SCHEMA_VERSION if changed[STATE_KEY] is None else ENCRYPTED_SCHEMA_VERSION
        connection.execute(f"PRAGMA user_version = {version}")
    return results, changed, digest


def _select_checksums(connection: sqlite3.Connection, writes: Sequence[WriteJob]) -> dict[str, bytes]:
    """Return the stored checksum of every key that the writes involve, or empty bytes for a missing key."""
    checksums = {key: b"" for write in writes for key, _ in (*write.expect.items(), *write.changes)}
    for (found,) in _execute_for_rows(connection, _READ_CHECKSUMS_SQL, "(?)", [*checksums]):
        for record in (found or "").split("\0")[1:]:
            checksums[record[_CHECKSUM_DIGITS:]] = bytes.fromhex(record[:_CHECKSUM_DIGITS])
    return checksums


def _execute_for_rows(connection: sqlite3.Connection, sql: str, row: str, values: list[Any]) -> list[Any]:
    """Execute a statement with enough copies of ``row`` in place of its ``*`` to bind all the values."""
    found: list[Any] = []
    for some in batched(values, MAX_PARAMETERS, strict=False):
        found += connection.execute(_repeat_row(sql, row, len(some)), some)
    return found


@functools.cache
def _repeat_row(sql: str, row: str, parameters: int) -> str:
    return sql.replace("*", ",".join([row] * (parameters // row.count("?"))))


def _remove_new_file(path: Path) -> None:
    for name in (path, _sibling_path(path, "-journal")):
        name.unlink(missing_ok=True)


def _checkpoint(connection: sqlite3.Connection) -> None:
    _run_pragma(connection, "wal_checkpoint(TRUNCATE)")


def _write_scratch_file(path: Path, size: int) -> None:
    with path.open("wb") as file:
        path.unlink()
        file.write(os.urandom(size))  # random data defeats file system compression
        file.flush()
        os.fsync(file.fileno())


def _roll_back(connection: sqlite3.Connection) -> bool:
    try:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
    except sqlite3.Error:
        return False
    return True


def _select_value(connection: sqlite3.Connection, key: str) -> bytes | None:
    row = connection.execute("SELECT value FROM records WHERE key = ?", (key,)).fetchone()
    return row[0] if row else None


def _compute_checksum(key: str, value: bytes | None) -> bytes:
    """Return the value for the ``sum`` column, or empty bytes for a record that does not exist."""
    return b"" if value is None else xxhash.xxh3_64_digest(key.encode() + b"\0" + value)


def _run_pragma(connection: sqlite3.Connection, text: str) -> object:
    row = connection.execute(f"PRAGMA {text}").fetchone()
    return row[0] if row else None


def _sibling_path(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _classify_error(error: Exception) -> StoreOutcome:
    if isinstance(error, sqlite3.Error):
        # The low byte of an extended result code is the primary code.
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_IOERR) & 0xFF
        return _OUTCOMES_BY_ERROR_CODE.get(code, StoreOutcome.IO_ERROR)
    if isinstance(error, OSError):
        return {
            errno.ENOSPC: StoreOutcome.DISK_FULL,
            errno.EDQUOT: StoreOutcome.DISK_FULL,
            errno.EROFS: StoreOutcome.READ_ONLY,
            errno.EACCES: StoreOutcome.READ_ONLY,
        }.get(error.errno or 0, StoreOutcome.IO_ERROR)
    return StoreOutcome.IO_ERROR

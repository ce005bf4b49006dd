"""Saving and loading of snapshots and of the removal journal.

The data directory contains one ``snapshot`` and files named ``journal-N``. A snapshot of generation G is
loaded together with ``journal-G`` and all later journals. Each save starts a new journal first, and deletes
the old journals only after the new snapshot is in place. No matter when the process dies, a removed instance
therefore does not reappear.

No failure in this module is fatal. If the snapshot is unusable, it is renamed and the registry starts empty.
Disk errors are logged and counted, and the save is retried.
"""

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from rollbook_common.files.durable_files import (
    AppendOnlyFile,
    AtomicFile,
    find_numbered_files,
    remove_temporary_files,
    rename_damaged_file,
)
from rollbook_common.files.envelope import UnusableFileError
from rollbook_common.program.pacing import paced
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.discovery.snapshots.core import journal_format, snapshot_format
from rollbook_registry.discovery.snapshots.core.journal_format import JournalEntry, LeaseRemoval, Removals
from rollbook_registry.discovery.snapshots.core.snapshot_format import DecodedSnapshot, SnapshotHeader
from rollbook_registry.discovery.snapshots.disk_timeout import DiskThread
from rollbook_registry.naming.model.events import Event, LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord

log = structlog.get_logger("rollbook.registry")

SNAPSHOT: Final = "snapshot"
JOURNAL: Final = "journal"

WRITE_SIZE: Final = 1024 * 1024
"""Number of bytes to buffer before handing a write to the worker thread."""

LONG_JOURNAL: Final = 16 * 1024 * 1024
"""Journal size, in bytes, that triggers an early snapshot."""

MAX_JOURNALS: Final = 64 * 1024 * 1024
"""Maximum total size of the journals, in bytes. They keep growing while snapshots cannot be saved."""

MIN_PAUSE: Final = 1.0

PAUSE_FACTOR: Final = 50
"""Ratio of the pause after a snapshot to the time it took, which limits saving to about 2% of the time."""


def snapshot_pause(save_duration: float, interval: float) -> float:
    return min(interval, max(MIN_PAUSE, PAUSE_FACTOR * save_duration))


class SnapshotEvent(StrEnum):
    """The outcome of a snapshot or journal operation. The values appear in logs and metric labels."""

    LOADED = "loaded"
    NO_SNAPSHOT = "nothing_there"
    SET_ASIDE = "set_aside"  # an unusable file was renamed
    UNREADABLE = "unreadable"  # the file could not be read, for example because of its permissions
    JOURNAL_TORN = "journal_torn"  # the process died during a write that was never acknowledged
    SAVED = "saved"
    SAVE_FAILED = "save_failed"
    JOURNAL_FAILED = "journal_failed"


_FAILURE_EFFECTS: Final = {
    SnapshotEvent.SAVE_FAILED: (
        "a restart would load an outdated snapshot, and once the journal is full, removed instances could "
        "reappear"
    ),
    SnapshotEvent.JOURNAL_FAILED: "instances removed since the last snapshot could reappear after a restart",
}


class LoadedState(NamedTuple):
    """The state restored at startup. ``removals`` have already been applied to ``writes``."""

    writes: list[tuple[int, LeaseWrite]]
    pods: list[PodRecord]
    header: SnapshotHeader | None
    removals: Removals


class LoadProblem(NamedTuple):
    event: SnapshotEvent
    file: str
    reason: str
    detail: str


@dataclasses.dataclass(eq=False, repr=False)
class SnapshotManager:
    """Loads the catalog at startup, saves it periodically, and journals removals in between.

    Args:
        interval: Maximum seconds between snapshots.
        leases: Yields the leases in pieces that are small enough to encode in one step.
        pods: Yields the terminating and fenced pods.
        positions: Returns the current position in each replica's write stream.
        is_catalog_complete: Returns false while a starting replica is still copying the catalog from its
            peers. Saving is skipped until then, so that partial data does not replace the existing snapshot.
    """

    _directory: Path
    _: dataclasses.KW_ONLY
    interval: float
    boot: str
    ordinal: int
    leases: Callable[[], Iterable[tuple[int, LeaseWrite]]]
    pods: Callable[[], Iterable[PodRecord]]
    wall: Callable[[], float]
    positions: Callable[[], Mapping[int, tuple[str, int]]] = dict
    count_event: Callable[[SnapshotEvent], None] = lambda _: None
    is_catalog_complete: Callable[[], bool] = lambda: True

    def __post_init__(self) -> None:
        self._disk = SnapshotDirectory(self._directory)
        # Use a single thread so that disk operations run in order, even if their callers are canceled.
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="snapshots")
        self._journal_thread = DiskThread()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._generation = 0
        self._journal = self._disk.new_journal(0, MAX_JOURNALS)
        self._previous_journal_bytes = 0
        self._changed = False
        self._lease_removals: list[LeaseRemoval] = []
        self._marked_pods: list[PodRecord] = []
        self._flushing = False
        self._save_requested = asyncio.Event()
        self._save_lock = asyncio.Lock()
        self._save_duration = 0.0
        self._logged_failures: dict[SnapshotEvent, str] = {}
        self.saved_at: float | None = None
        self.size = 0

    async def load_state(self) -> LoadedState:
        """Load the saved state and start a new journal. Call this once, before any other method."""
        self._loop = asyncio.get_running_loop()
        self._journal_thread.start()
        loaded = await self._run_in_disk_thread(lambda: self._disk.load_files(self.wall()))
        for problem in loaded.problems:
            self.count_event(problem.event)
            log.warning(problem.event.value, file=problem.file, reason=problem.reason, detail=problem.detail)
        self._begin_journal(loaded.next_generation)
        state = loaded.state
        header = state.header
        self.count_event(SnapshotEvent.LOADED if header else SnapshotEvent.NO_SNAPSHOT)
        if header:
            self.saved_at = header.saved
            log.info(
                "snapshot_loaded",
                leases=len(state.writes),
                pods=len(state.pods),
                age=round(max(0.0, self.wall() - header.saved), 1),
            )
        return state

    # --- journal ---------------------------------------------------------------------------------------

    def record_catalog_event(self, event: Event) -> None:
        """Queue an event's removals to be journaled in the next event loop iteration.

        A caller that responds to its client sooner must call :meth:`flush_journal` first, because the process
        could be killed right after the response.
        """
        # This is a hot path, and isinstance() is several times faster than a match statement.
        if isinstance(event, LeaseWritten):
            write = event.write
            removal = journal_format.make_lease_removal(write) if write.drop or write.ended else None
            if removal is not None:
                self._lease_removals.append(removal)
                self._schedule_journal_flush()
        elif isinstance(event, PodsEnded):
            self._marked_pods += event.pods
            self._schedule_journal_flush()
        else:
            return
        self._changed = True

    def mark_changed(self, _event: ServiceChanged | None = None) -> None:
        """Mark the snapshot as outdated after a change that is not journaled, such as a peer's write."""
        self._changed = True

    def flush_journal(self) -> None:
        """Write the queued removals to the journal, without syncing it to disk."""
        self._flushing = False
        if not (self._lease_removals or self._marked_pods):
            return
        entry = JournalEntry(self.wall(), self._lease_removals, self._marked_pods)
        self._lease_removals, self._marked_pods = [], []
        data = journal_format.encode_journal_entry(entry)
        try:
            self._journal_thread.run_operation(functools.partial(self._journal.append_record, data))
        except OSError as error:
            # Request an early snapshot, which will reflect the removals that could not be journaled.
            self._record_failure(SnapshotEvent.JOURNAL_FAILED, error)
            if SnapshotEvent.SAVE_FAILED not in self._logged_failures:
                self._save_requested.set()
            return
        self._record_recovery(SnapshotEvent.JOURNAL_FAILED)
        if self._journal.size > LONG_JOURNAL and SnapshotEvent.SAVE_FAILED not in self._logged_failures:
            self._save_requested.set()

    def _schedule_journal_flush(self) -> None:
        if not self._flushing and self._loop is not None:
            self._flushing = True
            self._loop.call_soon(self.flush_journal)

    # --- saving ----------------------------------------------------------------------------------------

    async def save_snapshots_periodically(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            soonest = min(MIN_PAUSE, self.interval)
            await asyncio.sleep(soonest)
            await wait_for_event(
                self._save_requested, snapshot_pause(self._save_duration, self.interval) - soonest
            )
            self._save_requested.clear()
            if self._changed and self.is_catalog_complete():
                started = loop.time()
                try:
                    await self.save_snapshot()
                except Exception:
                    # An unexpected error must not stop the registry, and the next attempt may succeed.
                    self.count_event(SnapshotEvent.SAVE_FAILED)
                    log.exception(SnapshotEvent.SAVE_FAILED.value)
                self._save_duration = loop.time() - started

    async def save_snapshot(self) -> bool:
        """Save a snapshot and return whether that succeeded. On failure, the existing files are kept."""
        async with self._save_lock:
            # Switch journals first, so that removals made during the save apply to the new snapshot.
            self.flush_journal()
            self._begin_journal(self._generation + 1)
            self._changed = False
            header = SnapshotHeader(
                saved=self.wall(),
                boot=self.boot,
                ordinal=self.ordinal,
                generation=self._generation,
                streams=dict(self.positions()),
            )
            try:
                self.size = await self._write_snapshot(
                    snapshot_format.encode_snapshot(header, leases=self.leases(), pods=self.pods())
                )
            except BaseException as error:
                self._changed = True
                if not isinstance(error, OSError):
                    raise
                self._record_failure(SnapshotEvent.SAVE_FAILED, error)
                return False
            self._previous_journal_bytes = 0
            self._journal.limit = MAX_JOURNALS
            self.saved_at = header.saved
            self.count_event(SnapshotEvent.SAVED)
            self._record_recovery(SnapshotEvent.SAVE_FAILED)
            await self._run_in_disk_thread(lambda: self._disk.remove_old_journals(header.generation))
            return True

    async def close(self) -> None:
        """Save any remaining changes and stop the worker threads."""
        if self._changed and self.is_catalog_complete():
            await self.save_snapshot()
        self.flush_journal()
        self._journal_thread.run_later(self._journal.close)
        self._journal_thread.close()
        await asyncio.to_thread(self._worker.shutdown)

    async def _write_snapshot(self, slices: Iterator[bytes]) -> int:
        file = await self._run_in_disk_thread(self._disk.begin_snapshot)
        try:
            buffer = bytearray()
            async for part in paced(slices):
                buffer += part
                if len(buffer) >= WRITE_SIZE:
                    full, buffer = buffer, bytearray()
                    await self._run_in_disk_thread(functools.partial(file.write_chunk, full))
            await self._run_in_disk_thread(lambda: file.write_chunk(buffer))
            await self._run_in_disk_thread(file.commit_file)
        finally:
            # Clean up in the worker thread, which may still be writing if this task was canceled. After a
            # successful commit, this has no effect.
            self._worker.submit(file.discard_file)
        return file.size

    def _begin_journal(self, generation: int) -> None:
        self._journal_thread.run_later(self._journal.close)
        self._previous_journal_bytes += self._journal.size
        self._generation = generation
        self._journal = self._disk.new_journal(generation, MAX_JOURNALS - self._previous_journal_bytes)

    async def _run_in_disk_thread[T](self, function: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._worker, function)

    # --- failures --------------------------------------------------------------------------------------

    def _record_failure(self, what: SnapshotEvent, error: OSError) -> None:
        """Count a failure, and log it unless it repeats the previous error."""
        self.count_event(what)
        reason = error.strerror or str(error)
        if self._logged_failures.get(what) != reason:
            self._logged_failures[what] = reason
            log.error(
                what.value,
                directory=str(self._directory),
                reason=reason,
                effect=_FAILURE_EFFECTS[what],
                remedy="free up space on the volume, or repair it",
            )

    def _record_recovery(self, what: SnapshotEvent) -> None:
        if self._logged_failures.pop(what, None) is not None:
            log.info("recovered", what=what.value, directory=str(self._directory))


class LoadResult(NamedTuple):
    state: LoadedState
    problems: list[LoadProblem]
    next_generation: int


class SnapshotDirectory:
    """Blocking operations on the snapshot and journal files, which must run in a worker thread."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._snapshot = directory / SNAPSHOT

    def new_journal(self, generation: int, limit: int) -> AppendOnlyFile:
        path = self._directory / f"{JOURNAL}-{generation}"
        return AppendOnlyFile(path, header=journal_format.JOURNAL_HEADER, limit=limit)

    def begin_snapshot(self) -> AtomicFile:
        return AtomicFile(self._snapshot)

    def remove_old_journals(self, before: int) -> None:
        try:
            for number, path in list(find_numbered_files(self._directory, f"{JOURNAL}-")):
                if number < before:
                    path.unlink(missing_ok=True)
        except OSError as error:
            log.debug("journal_not_removed", reason=str(error))

    def load_files(self, wall: float) -> LoadResult:
        """Load the snapshot and journals. Unusable files are reported in ``problems`` rather than raised."""
        problems: list[LoadProblem] = []
        try:
            remove_temporary_files(self._directory)
            journals = sorted(find_numbered_files(self._directory, f"{JOURNAL}-"))
        except OSError as error:
            problems.append(
                LoadProblem(SnapshotEvent.UNREADABLE, str(self._directory), type(error).__name__, str(error))
            )
            journals = []
        found = self._load_snapshot(problems)
        first = found.header.generation if found else 0
        removals = Removals()
        if found:
            removals.add_terminating_pods(found.pods, age=wall - found.header.saved)
        for number, path in journals:
            if number >= first:
                for removed in self._load_journal(path, problems):
                    removals.add_journal_entry(removed, age=wall - removed.at)
        self.remove_old_journals(first)
        next_generation = max([first, *(number for number, _ in journals)]) + 1
        writes = removals.restore_whole_leases(found.leases) if found else []
        saved = LoadedState(writes, removals.terminating_pods, found.header if found else None, removals)
        return LoadResult(saved, problems, next_generation)

    def _load_snapshot(self, problems: list[LoadProblem]) -> DecodedSnapshot | None:
        data = _read_if_possible(self._snapshot, SNAPSHOT, problems)
        if data is None:
            return None
        try:
            return snapshot_format.decode_snapshot(data)
        except UnusableFileError as error:
            problems.append(_rename_unusable_file(self._snapshot, SNAPSHOT, error))
            return None

    def _load_journal(self, path: Path, problems: list[LoadProblem]) -> list[JournalEntry]:
        data = _read_if_possible(path, JOURNAL, problems)
        if data is None:
            return []
        try:
            found = journal_format.decode_journal(data)
        except UnusableFileError as error:
            problems.append(_rename_unusable_file(path, JOURNAL, error))
            return []
        if found.torn_bytes:
            problems.append(
                LoadProblem(
                    SnapshotEvent.JOURNAL_TORN,
                    str(path),
                    "torn",
                    f"ignored the last {found.torn_bytes} bytes",
                )
            )
        return found.entries


def _read_if_possible(path: Path, name: str, problems: list[LoadProblem]) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        # Move it out of the way. If it is a directory, for example, it would make every later save fail.
        kept = _keep_file(path, name)
        problems.append(
            LoadProblem(
                SnapshotEvent.UNREADABLE, str(path), type(error).__name__, f"{error.strerror}; {kept}"
            )
        )
        return None


def _rename_unusable_file(path: Path, name: str, error: UnusableFileError) -> LoadProblem:
    kept = _keep_file(path, name)
    return LoadProblem(SnapshotEvent.SET_ASIDE, str(path), error.fault.value, f"{error}; {kept}")


def _keep_file(path: Path, name: str) -> str:
    """Rename a file so that it is not overwritten, and describe the outcome for the log."""
    try:
        return f"renamed to {rename_damaged_file(path, name=name).name}"
    except OSError as failure:
        return f"could not be renamed ({failure.strerror})"

"""A record store backed by a SQLite file, for a single registry.

A write is acknowledged only once it is on disk (WAL mode with ``synchronous=FULL``). A dedicated thread
performs all database I/O, so the event loop never blocks on the disk. The thread commits all pending writes
in one transaction, because an fsync costs the same for many writes as for one.

After a failed write, the file is reopened on the next use, so the store recovers without a restart. A commit
that fails with an I/O error or times out may still have reached the disk, so its outcome is reported as
unknown.

The registry refuses to start if the file is corrupted or was written by a newer version. This module handles
queueing and timeouts; `database` contains the code that runs in the thread.
"""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final

import structlog

from rollbook.errors import Problem
from rollbook_registry.storage.core.interface import (
    KeyChange,
    RecordStore,
    StoreOpenError,
    StoreOutcome,
    check_batch,
)
from rollbook_registry.storage.failure_recovery import StoreHealth
from rollbook_registry.storage.sqlite.database import (
    DatabaseJob,
    JobResult,
    PageJob,
    ProbeJob,
    ReadJob,
    SqliteDatabase,
    VacuumJob,
    WriteJob,
)
from rollbook_registry.storage.sqlite.snapshot import MAX_SAVED_BYTES, SqliteSnapshot

log = structlog.get_logger("rollbook.registry")

RECORDS_FILE: Final = "rulings.db"
"""Do not change this name, or upgraded registries would not find their existing records."""
MOVED_SUFFIX: Final = ".moved"
"""Appended to the file name after the records have been moved to another store."""

MAX_WAITING_JOBS: Final = 4096
MAX_WRITES_PER_COMMIT: Final = 512
MAX_BYTES_PER_COMMIT: Final = 4 * 1024 * 1024
"""No more writes join a commit beyond this size, because the write-ahead log must hold a whole commit."""
LOAD_CHUNK_SIZE: Final = 1000

COLLECTING_ITERATIONS: Final = 10
"""Maximum number of event loop iterations to spend collecting jobs before waking the thread."""

CHECKPOINT_DELAY: Final = 1.0
"""Idle seconds after which the write-ahead log is checkpointed.

Records are safer in the main file, where SQLite detects corruption. In the log, SQLite silently treats a
corrupted entry as the end of the data.
"""

_HEALTHY_OUTCOMES: Final = (StoreOutcome.COMMITTED, StoreOutcome.CONFLICT, StoreOutcome.REFUSED)


class SqliteStore(RecordStore):
    """Owns the queue between the event loop and the database thread, and the deadline of each job.

    A job that times out or is canceled is withdrawn if it is still in the queue. Once the thread has taken a
    write, it cannot be stopped, which is why an error distinguishes between "nothing was written" and "may
    still be committed". The queue is bounded, so a hung disk causes errors instead of exhausting memory.
    """

    def __init__(
        self,
        path: Path,
        *,
        setting: str = "--data-dir",
        timeout: float = 10.0,
        is_cache: bool = False,
        count_outcome: Callable[[StoreOutcome], None] = lambda _: None,
    ) -> None:
        super().__init__()
        self._database = SqliteDatabase(path, setting=setting, is_cache=is_cache)
        self._timeout = timeout
        self._count_outcome = count_outcome
        self._waiting_jobs: deque[DatabaseJob] = deque()
        self._jobs_lock = threading.Lock()
        """Guards the removal of jobs. Appending needs no lock, because it is atomic."""
        self._wake_ups: SimpleQueue[None] = SimpleQueue()
        """Tells the thread to check for jobs. Unlike a condition variable, this runs no Python code."""
        self._health = StoreHealth(self._probe, file=str(path))
        self._is_open = False
        self._is_closing = False
        self._is_collecting_jobs = False
        """While this is true, the thread waits so that more writes can join the next commit."""
        self._deadlines: dict[DatabaseJob, float] = {}
        """The deadlines of unfinished jobs, oldest first."""
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._thread: threading.Thread | None = None
        self._thread_ended: asyncio.Future[None] | None = None

    @property
    def path(self) -> Path:
        return self._database.path

    @property
    def failure(self) -> StoreOutcome | None:
        return self._health.failure

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        loop = asyncio.get_running_loop()
        opened: asyncio.Future[None] = loop.create_future()
        self._thread_ended = loop.create_future()
        # Use a daemon thread so that a hung disk cannot prevent the process from exiting.
        self._thread = threading.Thread(
            target=self._run_database_thread, args=(loop, opened), name="store", daemon=True
        )
        self._thread.start()
        await opened
        if sink is not None:
            self._sink = sink
            await self._load_records()
        # Accept writes only now, so that the sink never receives a new value before the loaded one.
        self._is_open = True

    async def _load_records(self) -> None:
        """Pass all records to the sink. Loading has no timeout, because a slow disk should not be fatal."""
        snapshot = SqliteSnapshot()
        while not snapshot.is_finished:
            if self._is_closing:
                raise StoreOpenError(StoreOutcome.CLOSED, f"{self.path} was closed while it was loading")
            job = PageJob(snapshot, limit=LOAD_CHUNK_SIZE)
            self._waiting_jobs.append(job)
            self._wake_ups.put(None)
            result = await job.future
            if result.outcome is not StoreOutcome.COMMITTED:
                raise StoreOpenError(result.outcome, result.text)
            if job.records:
                self._sink(job.records)

    async def read_value(self, key: str) -> bytes | None:
        job = ReadJob(key)
        await self._run_job(job, "read")
        return job.value

    async def _read_snapshot(self) -> AsyncGenerator[list[KeyChange]]:
        snapshot = SqliteSnapshot()
        while not snapshot.is_finished:
            job = PageJob(snapshot, limit=LOAD_CHUNK_SIZE)
            await self._run_job(job, "read")
            if snapshot.has_expired:
                raise Problem(
                    "store_unavailable",
                    f"more than {MAX_SAVED_BYTES} bytes of records changed before they could be read; try "
                    "again when there are fewer writes",
                )
            yield job.records

    async def write_batch(
        self, changes: Sequence[KeyChange], *, expect: Mapping[str, bytes | None] | None = None
    ) -> None:
        expect = dict(expect or {})
        await self._run_job(WriteJob(tuple(changes), expect, check_batch(changes, expect)), "written")

    async def replace_large_value(self, key: str, *, old: bytes, new: bytes) -> None:
        changes = (KeyChange(key, new),)
        await self._run_job(WriteJob(changes, {key: old}, check_batch(changes, {})), "written")

    async def erase_history(self) -> str:
        """Vacuum the file. This has no timeout, because it takes longer the more records there are."""
        job = VacuumJob()
        result = self._enqueue_job(job) or await job.future
        if result.outcome is not StoreOutcome.COMMITTED:
            raise Problem("store_unavailable", f"the old values were not erased: {result.text}")
        return ""

    async def close(self) -> None:
        self._is_closing = True
        self._wake_ups.put(None)
        await self._health.close()
        if self._thread_ended is None:
            return
        try:
            async with asyncio.timeout(self._timeout):
                await asyncio.shield(self._thread_ended)
        except TimeoutError:
            log.error("store_not_closed", file=str(self._database.path), seconds=self._timeout)  # noqa: TRY400  # a traceback adds nothing

    async def _probe(self) -> bool:
        result = await self._wait_for_result(ProbeJob())
        return result.outcome is StoreOutcome.COMMITTED

    async def _run_job(self, job: DatabaseJob, action: str) -> None:
        outcome, text, may_be_committed = await self._wait_for_result(job)
        self._count_outcome(outcome)
        if outcome is StoreOutcome.COMMITTED:
            return
        if outcome is StoreOutcome.CONFLICT:
            raise Problem("conflict", text)
        if may_be_committed:
            raise Problem(
                "store_unavailable",
                f"not acknowledged ({outcome.value}): {text}; the write may still be committed",
            )
        raise Problem("store_unavailable", f"nothing was {action} ({outcome.value}): {text}")

    async def _wait_for_result(self, job: DatabaseJob) -> JobResult:
        result = self._enqueue_job(job)
        if result is None:
            loop = job.future.get_loop()
            self._deadlines[job] = loop.time() + self._timeout
            if self._deadline_timer is None:
                self._deadline_timer = loop.call_later(self._timeout, self._check_deadlines)
            try:
                result = await job.future
            except asyncio.CancelledError:
                self._withdraw_job(job)
                raise
            finally:
                del self._deadlines[job]
        return result

    def _enqueue_job(self, job: DatabaseJob) -> JobResult | None:
        if self._is_closing or not self._is_open:
            return JobResult(StoreOutcome.CLOSED, "the store is not open")
        count = len(self._waiting_jobs)
        if count >= MAX_WAITING_JOBS:
            return JobResult(
                StoreOutcome.OVERLOADED, f"too many pending reads and writes (limit: {MAX_WAITING_JOBS})"
            )
        if not self._is_collecting_jobs:
            self._is_collecting_jobs = True
            job.future.get_loop().call_soon(self._collect_jobs, count + 1, COLLECTING_ITERATIONS)
        self._waiting_jobs.append(job)
        return None

    def _collect_jobs(self, known: int, iterations: int) -> None:
        """Wake the thread once an event loop iteration adds no jobs, or when ``iterations`` runs out."""
        count = len(self._waiting_jobs)
        if count > known and iterations:
            asyncio.get_running_loop().call_soon(self._collect_jobs, count, iterations - 1)
            return
        self._is_collecting_jobs = False
        if self._wake_ups.empty():
            self._wake_ups.put(None)

    def _withdraw_job(self, job: DatabaseJob) -> bool:
        with self._jobs_lock:
            try:
                self._waiting_jobs.remove(job)
            except ValueError:
                return False
        return True

    def _check_deadlines(self) -> None:
        """Fail the jobs that have timed out. A shared timer is cheaper than one timer per job."""
        loop = asyncio.get_running_loop()
        self._deadline_timer = None
        for job, deadline in self._deadlines.items():
            if deadline > loop.time():
                self._deadline_timer = loop.call_at(deadline, self._check_deadlines)
                return
            if not job.future.done():
                text = f"the disk did not respond within {self._timeout:g} s (--store-timeout)"
                may_be_committed = not self._withdraw_job(job) and isinstance(job, WriteJob)
                result = JobResult(StoreOutcome.TIMEOUT, text, may_be_committed)
                self._report_if_failed(result)
                job.future.set_result(result)

    # --- the thread ------------------------------------------------------------------------------------

    def _run_database_thread(self, loop: asyncio.AbstractEventLoop, opened: asyncio.Future[None]) -> None:
        try:
            self._database.open_file()
        except Exception as error:  # noqa: BLE001  # re-raised by open_store
            _call_on_loop(loop, _resolve_future, opened, error)
        else:
            _call_on_loop(loop, _resolve_future, opened, None)
            while (jobs := self._take_jobs()) != []:
                if jobs is None:
                    _call_on_loop(loop, self._report_if_failed, self._database.checkpoint_log())
                    continue
                try:
                    self._database.run_jobs(jobs)
                except Exception as error:
                    # An unexpected error must not kill the thread, or all later writes would time out.
                    log.exception("store_failed")
                    text = f"{self._database.path}: {error!r}"
                    for job in jobs:
                        # Jobs that finished before the error keep their results.
                        if job.result.outcome is StoreOutcome.CLOSED:
                            job.result = JobResult(StoreOutcome.IO_ERROR, text, isinstance(job, WriteJob))
                    self._database.close()
                _call_on_loop(loop, self._finish_jobs, jobs, self._database.take_committed_changes())
            self._database.close()
        _call_on_loop(loop, _resolve_future, self._thread_ended, None)

    def _take_jobs(self) -> list[DatabaseJob] | None:
        """Wait for jobs. Return an empty list on shutdown, or ``None`` when a checkpoint is due."""
        jobs: list[DatabaseJob] = []
        waiting, size = self._waiting_jobs, 0
        while True:
            is_closing = self._is_closing  # Read this first, so that no accepted job is left behind.
            if is_closing or not self._is_collecting_jobs:
                with self._jobs_lock:
                    while waiting and len(jobs) < MAX_WRITES_PER_COMMIT and size < MAX_BYTES_PER_COMMIT:
                        jobs.append(job := waiting.popleft())
                        size += job.size
            if jobs or is_closing:
                return jobs
            try:
                self._wake_ups.get(
                    timeout=CHECKPOINT_DELAY if self._database.has_uncheckpointed_commits else None
                )
            except Empty:
                return None

    # --- back on the event loop ------------------------------------------------------------------------

    def _finish_jobs(self, jobs: Sequence[DatabaseJob], committed: Sequence[KeyChange]) -> None:
        if committed:
            self._pass_to_sink(committed)
        for job in jobs:
            self._report_if_failed(job.result)
            if not job.future.done():
                job.future.set_result(job.result)

    def _report_if_failed(self, result: JobResult) -> None:
        if result.outcome not in _HEALTHY_OUTCOMES:
            self._health.report_failure(result.outcome, result.text)


def _resolve_future(future: asyncio.Future[Any], value: object) -> None:
    if future.done():
        return
    if isinstance(value, BaseException):
        future.set_exception(value)
    else:
        future.set_result(value)


def _call_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *args: object) -> None:
    # The event loop may already be closed during shutdown.
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(function, *args)


async def check_records_moved(directory: Path, *, remedy: str) -> None:
    """Stop the registry from starting with another store while SQLite still contains records."""
    path = directory / RECORDS_FILE
    records = await asyncio.to_thread(_count_file_records, path) if path.exists() else 0
    if records:
        raise StoreOpenError(
            StoreOutcome.REFUSED,
            f"{path} contains {records} records from when this registry ran as a single replica; {remedy}, "
            "or move the file away to start without them",
        )


def _count_file_records(path: Path) -> int:
    database = SqliteDatabase(path, setting="--data-dir")
    try:
        return database.open_file()
    finally:
        database.close()

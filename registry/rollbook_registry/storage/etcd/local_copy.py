"""A local SQLite copy of the records in etcd, which lets the registry start while etcd is down.

The copy is only a cache, and its failures are tracked separately from those of the store. Changes are written
after a short delay, so a crash can lose the most recent changes.

A copy that is deleted, is corrupted, or has fallen too far behind is rebuilt from etcd while the registry
runs. The old file is removed first, so that the disk never has to hold two copies. A new copy that does not
fit is abandoned before it fills the disk, because an incomplete copy is useless.
"""

import asyncio
import contextlib
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import Final

import structlog

from rollbook.backoff import compute_backoff
from rollbook.errors import Problem
from rollbook_common.files.durable_files import find_numbered_files, rename_damaged_file
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.storage.core.interface import (
    KeyChange,
    StoreOpenError,
    StoreOutcome,
    measure_batch,
    split_into_batches,
)
from rollbook_registry.storage.disk_space import advise_on_space, measure_room
from rollbook_registry.storage.etcd.client import EtcdError
from rollbook_registry.storage.etcd.core.copy_names import ETCD_COPY_FILE, ORIGIN_KEY
from rollbook_registry.storage.sqlite.store import SqliteStore

log = structlog.get_logger("rollbook.registry")

COPY_DELAY: Final = 1.0
COPY_RETRY_INTERVAL: Final = 10.0
MAX_RETRY_INTERVAL: Final = 600.0
"""The retry interval doubles up to this limit while rebuilds fail, because each one reads all of etcd."""
CHECK_INTERVAL: Final = 10.0
"""Seconds between checks that an idle copy has not been deleted or overwritten."""
REBUILD_DELAY: Final = 5.0
"""Seconds for which the file must remain unusable before it is replaced."""

FULL_QUEUE_BYTES: Final = 2 * 1024 * 1024
"""Above this size, the queue is written without delay, and producers wait for it."""
MAX_QUEUE_BYTES: Final = 16 * 1024 * 1024
"""Above this size, the queue is dropped and the copy is rebuilt later."""
_QUEUE_ENTRY_BYTES: Final = 256

MAX_DAMAGED_FILE_BYTES: Final = 4 * 1024 * 1024
"""A corrupted copy is kept for diagnosis only if it is no larger than this."""

_UNUSABLE_FILE_OUTCOMES: Final = frozenset(
    {StoreOutcome.DAMAGED, StoreOutcome.REPLACED, StoreOutcome.NEWER, StoreOutcome.IO_ERROR}
)


class EtcdCopy:
    """Maintains the local copy.

    The copy is disabled if ``directory`` is ``None``. An existing copy with a different ``origin`` is
    discarded.

    Attributes:
        needs_rebuild: Whether updates are suspended until the file is replaced.
    """

    def __init__(self, directory: Path | None, *, origin: str) -> None:
        self._path = directory / ETCD_COPY_FILE if directory is not None else None
        self._origin = origin.encode()
        self._file: SqliteStore | None = None
        self._queued_changes: OrderedDict[str, bytes | None] = OrderedDict()
        self._queued_bytes = 0
        self._has_queued = asyncio.Event()
        self._is_full = asyncio.Event()
        self._batch_written = asyncio.Event()
        self._is_loaded = asyncio.Event()
        self._failure: StoreOutcome | None = None
        self._unusable_since: float | None = None
        self._is_stalled = False
        self.needs_rebuild = False
        self._needs_origin = False
        self._is_incomplete = False
        self._retries = 0

    @property
    def failure(self) -> StoreOutcome | None:
        """Why the copy cannot be updated, or ``None`` if it is healthy."""
        return self._failure or (self._file.failure if self._file is not None else None)

    async def load_copy(self, sink: Callable[[Sequence[KeyChange]], None]) -> bool:
        """Pass the copied records to the sink in pages. Return whether they are a complete, nonempty copy."""
        path = self._path
        if path is None:
            return False
        has_records = is_damaged = False
        try:
            file = await self._open_copy_file(path)
            origin = await file.read_value(ORIGIN_KEY)
            if origin == self._origin:
                async for page in file.read_pages():
                    if records := [record for record in page if record.key != ORIGIN_KEY]:
                        has_records = True
                        sink(records)
                return has_records
            if origin is not None:
                log.warning("store_copy_of_another", file=str(path), of=origin.decode(errors="replace"))
        except (StoreOpenError, Problem) as error:
            log.warning("store_copy_unusable", file=str(path), detail=str(error))
            is_damaged = True
        try:
            await self._replace_copy_file(path, is_damaged=is_damaged)
        except OSError as error:
            log.error("store_copy_disabled", file=str(path), detail=str(error))  # noqa: TRY400  # a traceback adds nothing
            self._failure = _classify_error(error)
        if has_records or self._file is None:
            self.request_rebuild()
        else:
            # The first load from etcd delivers every record, which fills the new file.
            self._needs_origin = True
        return False

    def queue_changes(self, changes: Sequence[KeyChange]) -> None:
        if self._path is None or self.needs_rebuild:
            return
        for key, value in changes:
            # Move the key to the end of the queue, so that changes are written in order.
            self._remove_from_queue(key)
            self._queued_changes[key] = value
            self._queued_bytes += _QUEUE_ENTRY_BYTES + len(value or b"")
        if self._queued_bytes > MAX_QUEUE_BYTES:
            self._failure = self.failure or StoreOutcome.OVERLOADED
            self.request_rebuild()
        elif self._queued_bytes > FULL_QUEUE_BYTES:
            self._is_full.set()
        if self._queued_changes:
            self._has_queued.set()

    def mark_loaded(self) -> None:
        """Note that all records of one revision have been queued."""
        self._is_loaded.set()
        if self._needs_origin:
            self._needs_origin = False
            self.queue_changes([KeyChange(ORIGIN_KEY, self._origin)])

    def request_rebuild(self) -> None:
        """Stop updating the file, and replace it once etcd is available. Until then, it remains usable."""
        self.needs_rebuild, self._needs_origin = self._path is not None, False
        self._queued_changes.clear()
        self._queued_bytes = 0
        self._has_queued.set()

    async def wait_for_room(self, seconds: float) -> None:
        """Wait until the queue has room. Stop waiting if the disk fails or stalls."""
        while self._queued_bytes > FULL_QUEUE_BYTES and not self._is_stalled:
            try:
                async with asyncio.timeout(seconds):
                    await self._batch_written.wait()
            except TimeoutError:
                self._is_stalled = True

    async def write_queued_changes(self, read_records: Callable[[], AsyncGenerator[list[KeyChange]]]) -> None:
        """Keep the file up to date. ``read_records`` provides the records for a rebuild."""
        if self._path is None:
            return
        while True:
            await wait_for_event(self._has_queued, CHECK_INTERVAL)
            await wait_for_event(self._is_full, COPY_DELAY)
            self._has_queued.clear()
            if self.needs_rebuild:
                await self._is_loaded.wait()
                await self._try_rebuild(self._path, read_records)
            elif await self._flush_queue():
                self._failure = None
            else:
                await asyncio.sleep(COPY_RETRY_INTERVAL)
                self._has_queued.set()

    async def close(self) -> None:
        if self._file is not None:
            if self._queued_changes:
                await self._flush_queue()
            await self._file.close()

    def _remove_from_queue(self, key: str) -> None:
        if key in self._queued_changes:
            self._queued_bytes -= _QUEUE_ENTRY_BYTES + len(self._queued_changes.pop(key) or b"")

    async def _flush_queue(self) -> bool:
        """Write the changes that are queued now, or just check the file if there are none."""
        file, queue = self._file, self._queued_changes
        if file is None:
            return False
        self._is_full.clear()
        try:
            if not queue:
                await file.read_value(ORIGIN_KEY)
            left = len(queue)
            while left > 0 and queue:
                batch = next(split_into_batches(map(KeyChange._make, queue.items())))
                if self._is_incomplete and await self._abandon_if_no_room(file, batch):
                    return False
                await file.write_batch(batch)
                self._is_incomplete &= all(key != ORIGIN_KEY for key, _ in batch)
                left -= len(batch)
                # Changes stay in the queue until they are written, so a failure or shutdown loses none.
                for key, value in batch:
                    if key in queue and queue[key] is value:
                        self._remove_from_queue(key)
                self._signal_progress(is_stalled=False)
        except Problem:
            # SqliteStore has already logged the failure.
            self._on_file_failed(file.failure or StoreOutcome.OVERLOADED)
            return False
        self._unusable_since = None
        return True

    async def _abandon_if_no_room(self, file: SqliteStore, batch: Sequence[KeyChange]) -> bool:
        directory = file.path.parent
        try:
            if await asyncio.to_thread(measure_room, directory) >= measure_batch(batch, {}):
                return False
            advice = await asyncio.to_thread(advise_on_space, directory)
        except OSError:
            return False  # The write reports what is wrong with the directory.
        log.warning(
            "store_copy_not_rebuilt",
            file=str(file.path),
            detail=f"{directory} has no room for the local copy of etcd; {advice}",
        )
        self.request_rebuild()
        self._on_file_failed(StoreOutcome.DISK_FULL)
        with contextlib.suppress(OSError):
            await self._replace_copy_file(file.path, is_damaged=False)
        return True

    def _signal_progress(self, *, is_stalled: bool) -> None:
        self._is_stalled = is_stalled
        self._batch_written.set()
        self._batch_written.clear()

    def _on_file_failed(self, outcome: StoreOutcome) -> None:
        self._failure = outcome
        self._signal_progress(is_stalled=True)
        if outcome in _UNUSABLE_FILE_OUTCOMES:
            if self._unusable_since is None:
                self._unusable_since = time.monotonic()
            if time.monotonic() - self._unusable_since >= REBUILD_DELAY:
                self.request_rebuild()

    async def _try_rebuild(
        self, path: Path, read_records: Callable[[], AsyncGenerator[list[KeyChange]]]
    ) -> None:
        has_started = is_complete = False
        try:
            async with contextlib.aclosing(read_records()) as pages:
                # Keep the old file until etcd is known to be available.
                await anext(pages)
                await self._replace_copy_file(path, is_damaged=self._failure is StoreOutcome.DAMAGED)
                has_started = True
                is_complete = await self._fill_file(pages)
        except EtcdError as error:
            if has_started:
                log.warning("store_copy_not_rebuilt", file=str(path), detail=str(error))
                self._failure = error.outcome
        except OSError as error:
            self._failure = _classify_error(error)
        if is_complete:
            log.info("store_copy_rebuilt", file=str(path))
            self._failure, self._retries = None, 0
            return
        self.request_rebuild()
        if has_started:
            await asyncio.sleep(compute_backoff(self._retries, COPY_RETRY_INTERVAL, MAX_RETRY_INTERVAL))
            self._retries += 1
        elif self._file is None:
            await asyncio.sleep(COPY_RETRY_INTERVAL)

    async def _fill_file(self, pages: AsyncGenerator[list[KeyChange]]) -> bool:
        self.needs_rebuild = False
        async for page in pages:
            self.queue_changes(page)
            if self.needs_rebuild or (self._is_full.is_set() and not await self._flush_queue()):
                return False
        self.queue_changes([KeyChange(ORIGIN_KEY, self._origin)])
        return await self._flush_queue() and not self.needs_rebuild

    async def _replace_copy_file(self, path: Path, *, is_damaged: bool) -> None:
        file, self._file = self._file, None
        if file is not None:
            await file.close()
        await asyncio.to_thread(_remove_copy, path, is_damaged=is_damaged)
        await self._open_copy_file(path)
        self._unusable_since, self._is_stalled, self._is_incomplete = None, False, True

    async def _open_copy_file(self, path: Path) -> SqliteStore:
        file = SqliteStore(path, is_cache=True)
        try:
            await file.open_store(None)
        except BaseException:
            await file.close()
            raise
        self._file = file
        return file


def _classify_error(error: OSError) -> StoreOutcome:
    return error.outcome if isinstance(error, StoreOpenError) else StoreOutcome.IO_ERROR


def _remove_copy(path: Path, *, is_damaged: bool) -> None:
    if is_damaged and path.exists():
        rename_damaged_file(path, name=ETCD_COPY_FILE)
    for suffix in ("", "-wal", "-shm"):
        path.with_name(ETCD_COPY_FILE + suffix).unlink(missing_ok=True)
    for _, damaged in list(find_numbered_files(path.parent, f"{ETCD_COPY_FILE}.damaged-")):
        with contextlib.suppress(OSError):
            if damaged.stat().st_size > MAX_DAMAGED_FILE_BYTES:
                damaged.unlink()

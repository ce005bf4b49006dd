"""Keeps ``lastRefTime`` monotonic across restarts.

Nacos clients ignore an instance list whose ``lastRefTime`` is lower than that of the previous list, and the
system clock can be set back while the registry is stopped. The registry therefore reserves a range of
timestamps by writing the end of the range to disk before it uses them. After a restart, it continues from
that value.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final

import msgspec
import structlog

from rollbook_common.files.durable_files import PRIVATE_FILE_MODE, rename_damaged_file, sync_directory
from rollbook_registry.discovery.snapshots.disk_timeout import DISK_TIMEOUT

log = structlog.get_logger("rollbook.registry")

FILE_NAME: Final = "last-ref-time"
FORMAT: Final = 1

SIZE: Final = 128
"""File size in bytes. A write this small is atomic, even on a full disk."""

RESERVED_MILLISECONDS: Final = 10_000
"""Length of each reserved range. The next range is reserved when half of the current one is used.

After a crash, timestamps resume at the end of the range, so a longer range would put them further ahead of
the clock.
"""

RENEWAL_INTERVAL: Final = 2.0


class _Reserved(msgspec.Struct):
    format: int
    until: int


class ReservedTimeRange:
    """Persists an upper bound for the timestamps in use.

    Attributes:
        floor: The bound that was saved before the restart, or 0 if it is unknown.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        # Use a single thread so that ranges are written in order.
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="reserved time")
        self._reserved_until = 0
        self._requested_until = 0
        self._last_write: Future[None] = Future()
        self._last_write.set_result(None)
        self._disk_failing = False
        self._logged_failure = ""
        self.floor = 0

    async def load_floor(self) -> None:
        self.floor = await asyncio.get_running_loop().run_in_executor(self._worker, self._read_floor)

    def reserve_time(self, time: int) -> int:
        """Reserve a timestamp before use, and return the time up to which no further call is needed."""
        last = self._reserve_next_range(time)
        if time > self._reserved_until and not self._disk_failing:
            # Stop waiting after one failure, so that a failing disk does not block every request.
            self._disk_failing = not wait([last], DISK_TIMEOUT).done or time > self._reserved_until
        return self._reserved_until - RESERVED_MILLISECONDS // 2

    async def keep_time_reserved(self, highest: Callable[[], int]) -> None:
        while True:
            await asyncio.wrap_future(self._reserve_next_range(highest()))
            await asyncio.sleep(RENEWAL_INTERVAL)

    async def close(self, highest: int) -> None:
        """Save the highest timestamp actually used, so that the next start continues from there."""
        self._worker.submit(self._write_range_end, highest)
        await asyncio.to_thread(self._worker.shutdown)

    def _reserve_next_range(self, time: int) -> Future[None]:
        end = self._reserved_until if self._last_write.done() else self._requested_until
        if time + RESERVED_MILLISECONDS // 2 > end:
            self._requested_until = time + RESERVED_MILLISECONDS
            self._last_write = self._worker.submit(self._write_range_end, self._requested_until)
        return self._last_write

    # --- worker thread ---------------------------------------------------------------------------------

    def _read_floor(self) -> int:
        try:
            found = msgspec.json.decode(self._path.read_bytes(), type=_Reserved)
        except FileNotFoundError:
            return 0
        except (OSError, msgspec.MsgspecError) as error:
            self._rename_unreadable_file(str(error))
            return 0
        if found.format > FORMAT:
            self._rename_unreadable_file(
                f"format version {found.format} is newer than the supported version {FORMAT}"
            )
            return 0
        return found.until

    def _rename_unreadable_file(self, detail: str) -> None:
        with contextlib.suppress(OSError):
            rename_damaged_file(self._path, name=FILE_NAME)
        log.warning("last_ref_time_unreadable", file=str(self._path), reason=detail)

    def _write_range_end(self, until: int) -> None:
        try:
            self._overwrite_file(msgspec.json.encode(_Reserved(FORMAT, until)).ljust(SIZE))
        except OSError as error:
            if self._logged_failure != (reason := error.strerror or str(error)):
                self._logged_failure = reason
                log.error(  # noqa: TRY400
                    "last_ref_time_not_reserved",
                    file=str(self._path),
                    reason=reason,
                    effect="if the clock is set back before a restart, Nacos clients may ignore updates",
                    remedy="free up space on the volume, or repair it",
                )
            return
        self._reserved_until, self._logged_failure, self._disk_failing = until, "", False

    def _overwrite_file(self, data: bytes) -> None:
        new = not self._path.exists()
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, PRIVATE_FILE_MODE)
        try:
            os.pwrite(descriptor, data, 0)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        if new:
            sync_directory(self._path.parent)

"""Keeps outages and their dismissals across restarts.

The records are stored separately because they cannot wait for the next snapshot. The file contains them as
MessagePack in an `Envelope`. No failure in this module is fatal.

Only a standalone registry restores the records, because a replica's file might predate a dismissal or a
recovery. A replica still keeps the file current, in case it is later restarted as a standalone registry.
"""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec
import structlog

from rollbook_common.files.durable_files import ReplaceableFile, rename_damaged_file
from rollbook_common.files.envelope import Envelope, UnusableFileError
from rollbook_registry.discovery.outage_detection import OutageRecord, OutageTracker

log = structlog.get_logger("rollbook.registry")

ENVELOPE: Final = Envelope(b"RLBKDOWN", version=1)
SAVE_PAUSE: Final = 0.25
"""Seconds between background saves, which limits the writes that a flapping service causes."""


class OutageFile:
    def __init__(self, directory: Path, outages: OutageTracker, *, timeout: float) -> None:
        self._path = directory / "outages"
        self._outages = outages
        self._timeout = timeout
        # Use a single thread so that saves run in order, even if their callers stop waiting.
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="outages")
        self._saved: list[OutageRecord] | None = []  # None after a failed write

    async def load_outages(self) -> list[OutageRecord]:
        self._saved = await asyncio.wrap_future(self._worker.submit(self._read_records))
        return self._saved

    async def save_outages(self) -> None:
        """Save the records if they have changed, and wait for the write to finish or time out."""
        write = self._worker.submit(self._write_records, self._outages.export_state().records)
        await asyncio.wait([asyncio.wrap_future(write)], timeout=self._timeout)

    async def keep_outages_saved(self) -> None:
        changed = asyncio.Event()
        self._outages.listeners.append(lambda _: changed.set())
        while True:
            changed.clear()
            await self.save_outages()
            await asyncio.sleep(SAVE_PAUSE)
            if self._saved is not None:
                await changed.wait()

    async def close(self) -> None:
        await self.save_outages()
        await asyncio.to_thread(self._worker.shutdown)

    def _read_records(self) -> list[OutageRecord]:
        try:
            return msgspec.msgpack.decode(ENVELOPE.unwrap(self._path.read_bytes()), type=list[OutageRecord])
        except FileNotFoundError:
            return []
        except (OSError, UnusableFileError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            reason = str(error)
        log.warning(
            "outages_unreadable",
            file=str(self._path),
            reason=reason,
            then="starting without the earlier outages",
        )
        with contextlib.suppress(OSError):
            rename_damaged_file(self._path, name=self._path.name)
        return []

    def _write_records(self, records: list[OutageRecord]) -> None:
        try:
            if records != self._saved:
                ReplaceableFile(self._path).save_bytes(ENVELOPE.wrap(msgspec.msgpack.encode(records)))
                self._saved = records
        except OSError as error:
            if self._saved is not None:
                log.error(  # noqa: TRY400
                    "outages_not_saved",
                    file=str(self._path),
                    reason=error.strerror,
                    effect="recent outages and dismissals would be lost in a restart",
                    remedy="free up space on the volume, or repair it",
                )
            self._saved = None

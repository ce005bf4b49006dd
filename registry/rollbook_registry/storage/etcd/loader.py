"""Brings the sink to one revision of etcd without holding a second copy of the records.

Configurations can take up most of the registry's memory. A replica reloads all records if its watch falls
behind a compaction, if etcd is restored or replaced, or after it starts from its local copy.

A sink that already has records must neither mix two revisions nor hold both. A reload has three steps:

1. Read all records and compare them with the sink's. The sink does not change yet, so it keeps serving its
   old revision if this step fails.
2. Announce the keys that differ. The sink frees their values and stops serving them. The records that it
   still serves are the same in both revisions.
3. Deliver the differences. If they were too large to keep during the first step, read them again.

An empty sink is not serving yet, so the first load delivers the records as they arrive.
"""

from collections.abc import Callable, Sequence
from itertools import batched
from typing import Final, NamedTuple

from rollbook_common.program.pacing import Pacer
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.etcd.core.json_codec import decode_key_change
from rollbook_registry.storage.etcd.core.synced_records import SyncedRecords
from rollbook_registry.storage.etcd.local_copy import EtcdCopy
from rollbook_registry.storage.etcd.paging import RecordPages

MAX_BUFFERED_BYTES: Final = 4 * 1024 * 1024
"""Limit on the differences that are held in memory before they are delivered."""
_RECORD_OVERHEAD: Final = 256


COPY_WAIT: Final = 5.0
"""Maximum seconds that a load waits for the local copy to write a batch."""


class WatchCallbacks(NamedTuple):
    """The sink, and the callbacks that `RecordStore` describes for reloads."""

    on_changes: Callable[[Sequence[KeyChange]], None]
    on_outdated: Callable[[Sequence[str]], None]
    on_reloaded: Callable[[], None]


class RecordLoader:
    """Performs one load. If it fails, `SyncedRecords` still matches the sink, so the next load can resume."""

    def __init__(
        self,
        pages: RecordPages,
        *,
        synced: SyncedRecords,
        copy: EtcdCopy,
        callbacks: WatchCallbacks,
        chunk_size: int,
    ) -> None:
        self._pages = pages
        self._synced = synced
        self._copy = copy
        self._callbacks = callbacks
        self._chunk_size = chunk_size
        self._pacer = Pacer()
        self._buffer: list[tuple[bytes, bytes | None]] = []
        self._buffered_bytes = 0
        self.change_count = 0

    async def load(self, on_page: Callable[[], None]) -> None:
        """Deliver the differences, and call ``on_page`` for each page that etcd returns."""
        unread, deleted = await self._announce_differences(on_page) if self._synced else (b"", [])
        if unread is not None:
            async for page in self._pages.read(unread):
                on_page()
                for key, value in page:
                    if not self._synced.has_value(key, value):
                        self._add_to_buffer(key, value)
                if self._buffered_bytes > MAX_BUFFERED_BYTES:
                    await self._deliver_buffer()
        self._buffer += [(key, None) for key in deleted]
        await self._deliver_buffer()

    async def _announce_differences(self, on_page: Callable[[], None]) -> tuple[bytes | None, list[bytes]]:
        """Return the first changed key that did not fit in the buffer, if any, and the deleted keys."""
        unseen = self._synced.copy_keys()
        outdated: list[bytes] = []
        unread = None
        async for page in self._pages.read():
            on_page()
            for key, value in page:
                unseen.pop(key, None)
                if self._synced.has_value(key, value):
                    continue
                outdated.append(key)
                if self._buffered_bytes <= MAX_BUFFERED_BYTES:
                    self._add_to_buffer(key, value)
                elif unread is None:
                    unread = key
        if unread is not None:
            # Updating the copy in place could make it hold both revisions for a while, and a file never
            # shrinks. It would also be inconsistent if the registry stopped halfway.
            self._copy.request_rebuild()
        outdated += unseen
        while outdated:
            keys = outdated[-self._chunk_size :]
            del outdated[-self._chunk_size :]
            self._synced.forget_values(keys)
            self._callbacks.on_outdated([c.key for key in keys for c in decode_key_change(key, None)])
            await self._pacer.pause_if_due()
        return unread, list(unseen)

    def _add_to_buffer(self, key: bytes, value: bytes) -> None:
        self._buffer.append((key, value))
        self._buffered_bytes += _RECORD_OVERHEAD + len(value)

    async def _deliver_buffer(self) -> None:
        records, self._buffer, self._buffered_bytes = self._buffer, [], 0
        for chunk in batched(records, self._chunk_size, strict=False):
            if changes := self._synced.set_values(chunk):
                self._callbacks.on_changes(changes)
                self.change_count += len(changes)
            await self._copy.wait_for_room(COPY_WAIT)
            await self._pacer.pause_if_due()

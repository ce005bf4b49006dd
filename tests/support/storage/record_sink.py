"""Collects a store's records, either as they change or all at once."""

import asyncio

from tests.support.timeouts import TIMEOUT


class RecordSink(dict):
    """Holds the current records, and logs each batch of changes in ``calls``."""

    def __init__(self, *, timeout: float = TIMEOUT) -> None:
        self.calls: list[dict[str, bytes | None]] = []
        self._timeout = timeout
        self._changed = asyncio.Event()

    def __call__(self, changes) -> None:
        self.calls.append({change.key: change.value for change in changes})
        for change in changes:
            if change.value is None:
                self.pop(change.key, None)
            else:
                self[change.key] = change.value
        self._changed.set()

    async def until(self, condition) -> None:
        async with asyncio.timeout(self._timeout):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


async def read_all_values(store) -> dict[str, bytes]:
    """Return all records of a SQLite store."""
    return {key: value or b"" async for page in store.read_pages() for key, value in page}

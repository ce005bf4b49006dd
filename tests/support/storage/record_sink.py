"""A sink for the records of an etcd store."""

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

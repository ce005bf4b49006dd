"""Throttles reads of large configurations, and delays them while too many bytes are waiting to be sent."""

import asyncio
from collections.abc import Callable, Hashable
from typing import Final

from rollbook_common.program.pacing import wait_for_turn
from rollbook_common.program.pausable_computations import LARGE_READS_PER_ITERATION
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.shared_encodings import SharedEncodings

RETRY_DELAY: Final = 0.1
"""Seconds between checks of the unsent bytes. No event reports that an encoding was sent, so poll instead."""


class ContentEncoder(SharedEncodings):
    """Queues large reads while the limit on unsent bytes is exceeded, and retries them periodically.

    In the meantime, the connection monitor frees memory by disconnecting clients that have stopped reading.
    It does not disconnect clients that are merely slow, and those could block the queue for a long time. Each
    check therefore lets one read exceed the limit. It chooses the newest read, because the older reads may
    all belong to stalled clients.
    """

    def __init__(self) -> None:
        super().__init__()
        self._turns = asyncio.Semaphore(LARGE_READS_PER_ITERATION)
        self._waiting: dict[Callable[[], None], None] = {}

    async def wait_for_turn(self) -> None:
        """Wait until the event loop can handle another large read.

        The turn ends before the response is sent, so a stalled client cannot keep other readers from theirs.
        """
        await wait_for_turn(self._turns)

    async def encode_when_room(
        self, config: StoredConfig, form: Hashable, encode: Callable[[], bytes]
    ) -> bytes:
        while (data := self.encode_once(config, form, encode)) is None:
            has_room = asyncio.Event()
            self.call_when_room(has_room.set)
            await has_room.wait()
            await self.wait_for_turn()
        return data

    def call_when_room(self, retry: Callable[[], None]) -> None:
        if not self._waiting:
            asyncio.get_running_loop().call_later(RETRY_DELAY, self._check_for_room)
        self._waiting[retry] = None

    def _check_for_room(self) -> None:
        loop = asyncio.get_running_loop()
        self.allows_one_more = self.release_sent()
        for _ in range(1 if self.allows_one_more else len(self._waiting)):
            loop.call_soon(self._waiting.popitem()[0])
        if self._waiting:
            loop.call_later(RETRY_DELAY, self._check_for_room)

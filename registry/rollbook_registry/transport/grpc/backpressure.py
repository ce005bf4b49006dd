"""Makes the unary calls of one connection take turns when their requests or responses are large.

A client can start 1,000 calls at a time, and each can carry megabytes in either direction. Failing the excess
calls would punish a legitimate client, and serving them all at once would exhaust the registry's memory.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from rollbook_common.grpc.framing import GrpcCall

MAX_UPLOAD_BYTES: Final = 8 * 1024 * 1024
"""Total size of the large requests that are received or handled at a time. One request is always admitted."""

MAX_UNSENT_BYTES_PER_CONNECTION: Final = 4 * 1024 * 1024
"""No further response is built while more than this many bytes of responses are waiting to be sent."""


class UploadQueue:
    """Decides which large requests are received now. The others wait in order of arrival."""

    __slots__ = ("_admitted", "_admitted_bytes", "_waiting")

    def __init__(self) -> None:
        self._admitted: dict[GrpcCall, int] = {}
        self._admitted_bytes = 0
        self._waiting: dict[GrpcCall, int] = {}

    def admit(self, call: GrpcCall, size: int) -> bool:
        """Return whether a request can be received now, and queue it otherwise."""
        if call not in self._admitted:
            self._waiting[call] = size
            self._admit_waiting()
        return call in self._admitted

    def release(self, call: GrpcCall) -> list[GrpcCall]:
        """Forget a call that has ended, and return the waiting calls that are admitted in its place."""
        self._waiting.pop(call, None)
        self._admitted_bytes -= self._admitted.pop(call, 0)
        return self._admit_waiting()

    def _admit_waiting(self) -> list[GrpcCall]:
        admitted = []
        while self._waiting:
            call, size = next(iter(self._waiting.items()))
            if self._admitted and self._admitted_bytes + size > MAX_UPLOAD_BYTES:
                break
            self._admitted[call] = self._waiting.pop(call)
            self._admitted_bytes += size
            admitted.append(call)
        return admitted


class ResponseQueue:
    """Delays building responses until the client has read the earlier ones.

    Args:
        unsent_bytes: Returns the size of the responses that have not been sent.
    """

    __slots__ = ("_turns", "_unsent_bytes")

    def __init__(self, unsent_bytes: Callable[[], int]) -> None:
        self._unsent_bytes = unsent_bytes
        self._turns: list[asyncio.Future[None]] = []

    @property
    def is_free(self) -> bool:
        """Whether a response can be built without waiting."""
        return not self._turns and self._unsent_bytes() <= MAX_UNSENT_BYTES_PER_CONNECTION

    async def wait_for_turn(self, schedule_flush: Callable[[], object]) -> None:
        """``schedule_flush`` must arrange for `admit_next` to be called after this task has yielded."""
        if self.is_free:
            return
        turn = asyncio.get_running_loop().create_future()
        self._turns.append(turn)
        try:
            await turn
        finally:
            self._turns.remove(turn)
            # The size of this call's response is not known until it has run, so admit the next call then.
            schedule_flush()

    def admit_next(self) -> None:
        if (
            self._turns
            and not self._turns[0].done()
            and self._unsent_bytes() <= MAX_UNSENT_BYTES_PER_CONNECTION
        ):
            self._turns[0].set_result(None)

"""Makes the unary calls of one connection take turns when their requests are large.

A client can start 1,000 calls at a time, and each can carry megabytes. Failing the excess
calls would punish a legitimate client, and serving them all at once would exhaust the registry's memory.
"""

from typing import Final

from rollbook_common.grpc.framing import GrpcCall

MAX_UPLOAD_BYTES: Final = 8 * 1024 * 1024
"""Total size of the large requests that are received or handled at a time. One request is always admitted."""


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

"""Keeps a session's subscription requests in order while one of them takes several event loop iterations.

Only requests that change subscriptions to services have to wait. Heartbeats, registrations, and
acknowledgments overtake them, so that a slow pattern cannot make the client's instances or session expire.
"""

import dataclasses
from collections import deque
from collections.abc import Iterator
from typing import Final

from rollbook import protocol
from rollbook.model.limits import MAX_FRAME_BYTES
from rollbook_common.program.pausable_computations import BYTES_PER_STEP

ORDERED_FRAMES: Final = (protocol.Follow, protocol.Unfollow, protocol.Subscribe, protocol.Unsubscribe)


_FRAME_OVERHEAD_BYTES: Final = 256


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class HeldRequests:
    """The requests that are waiting.

    Attributes:
        is_blocked: Whether an earlier request is still running.
    """

    _frames: deque[tuple[protocol.ClientFrame, int]] = dataclasses.field(default_factory=deque)
    _bytes: int = 0
    is_blocked: bool = True

    def __len__(self) -> int:
        return len(self._frames)

    @property
    def is_full(self) -> bool:
        """Whether the registry must stop reading from the client."""
        return self._bytes > MAX_FRAME_BYTES

    def add_frame(self, frame: protocol.ClientFrame, size: int) -> None:
        size += _FRAME_OVERHEAD_BYTES
        self._frames.append((frame, size))
        self._bytes += size

    def take_frames(self) -> Iterator[protocol.ClientFrame]:
        """Remove and yield one batch of requests, stopping early if one of them blocks the rest."""
        left = BYTES_PER_STEP
        while self._frames and left > 0 and not self.is_blocked:
            frame, size = self._frames.popleft()
            self._bytes -= size
            left -= size
            yield frame

"""A hybrid clock that keeps timestamps from going backward when a client switches replicas."""

from collections.abc import Callable


class HybridClock:
    """A wall clock that jumps forward whenever a peer reports a later time.

    Only Nacos clients need this. They discard an instance list whose timestamp is lower than that of the
    previous list, even if a different replica sent it. See Kulkarni et al., "Logical Physical Clocks" (2014).

    Attributes:
        offset: Milliseconds added to the local wall clock.
    """

    def __init__(self, wall: Callable[[], float]) -> None:
        self._wall = wall
        self.offset = 0

    def read_milliseconds(self) -> int:
        return int(self._wall() * 1000) + self.offset

    def merge_peer_time(self, peer_time: int) -> None:
        self.offset += max(0, peer_time - self.read_milliseconds())

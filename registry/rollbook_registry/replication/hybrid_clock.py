"""A clock that the replicas share."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class HybridClock:
    """Wall-clock time that never falls behind the other replicas' (Kulkarni et al., "Logical Physical
    Clocks", 2014).

    Only Nacos' clients need it: they ignore a list with a smaller time than the last one, whichever
    replica sent that. ``offset`` is in milliseconds.
    """

    def __init__(self, wall: Callable[[], float]) -> None:
        self._wall = wall
        self.offset = 0

    def read_milliseconds(self) -> int:
        return int(self._wall() * 1000) + self.offset

    def merge_peer_time(self, peer_time: int) -> None:
        self.offset += max(0, peer_time - self.read_milliseconds())

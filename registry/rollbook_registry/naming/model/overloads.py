"""The periods in which this replica was overloaded and turned new connections away.

A client that cannot connect is not at fault, so these periods do not count toward any timeout that waits for
a client to return. Such timeouts are paused rather than restarted. Otherwise, a short overload every few
seconds would keep the instances of dead clients forever.
"""

from __future__ import annotations

from collections import deque
from typing import Final

RETRY_DELAY: Final = 5.0
"""Seconds that an overload lasts after a client was turned away. The SDKs wait up to this long to retry."""

_MAX_PERIODS: Final = 256


class OverloadHistory:
    def __init__(self) -> None:
        self._periods: deque[tuple[float, float]] = deque(maxlen=_MAX_PERIODS)  # start and end, oldest first

    def __bool__(self) -> bool:
        return bool(self._periods)

    def is_overloaded(self, now: float) -> bool:
        return bool(self._periods) and now < self._periods[-1][1]

    def record_rejection(self, now: float) -> None:
        start = self._periods.pop()[0] if self.is_overloaded(now) else now
        self._periods.append((start, now + RETRY_DELAY))

    def count_overloaded_seconds(self, since: float, now: float) -> float:
        total = 0.0
        for start, end in reversed(self._periods):
            if end <= since:
                break
            total += max(0.0, min(end, now) - max(start, since))
        return total

    def count_available_seconds(self, since: float, now: float) -> float:
        """Return how long clients have been able to connect since the given time."""
        return now - since - self.count_overloaded_seconds(since, now)

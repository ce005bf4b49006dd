"""Rate limiting for log messages that clients can trigger."""

from collections.abc import Callable, Hashable
from typing import Final

REPEAT_INTERVAL: Final = 60.0
MAX_MESSAGES_PER_INTERVAL: Final = 64


class LogThrottle:
    """Allows one message per key per minute, for at most 64 keys, so that clients cannot flood the log."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._logged_at: dict[int, float] = {}

    def should_log(self, key: Hashable) -> bool:
        now, digest = self._clock(), hash(key)  # store a hash, because clients can make keys very long
        self._logged_at = {logged: at for logged, at in self._logged_at.items() if now - at < REPEAT_INTERVAL}
        if digest in self._logged_at or len(self._logged_at) >= MAX_MESSAGES_PER_INTERVAL:
            return False
        self._logged_at[digest] = now
        return True

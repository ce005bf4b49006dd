"""A clock for measuring how long clients and peers have been silent."""


class StallAwareClock:
    """A monotonic clock that excludes the time during which this process was stalled.

    A process that was paused for ten seconds could not receive heartbeats, so it must not conclude that its
    clients were silent for that long. The clock therefore advances by at most ``max_step`` seconds per call
    to :meth:`advance_clock`. The idea comes from Dadgar, Phillips and Currey, "Lifeguard: Local Health
    Awareness for More Accurate Failure Detection" (2018).

    ``max_step`` must be longer than the interval between calls, or the clock will run slow.
    """

    def __init__(self, now: float, *, max_step: float = 1.0) -> None:
        self._max_step = max_step
        self._last_monotonic_time = now
        self._running_time = now
        self.stalled_seconds = 0.0
        """Total time that has been excluded because of stalls."""

    def advance_clock(self, now: float) -> float:
        gap = max(0.0, now - self._last_monotonic_time)
        step = min(gap, self._max_step)
        self.stalled_seconds += gap - step
        self._last_monotonic_time = max(self._last_monotonic_time, now)
        self._running_time += step
        return self._running_time

    def read_clock(self, now: float) -> float:
        gap = now - self._last_monotonic_time
        if 0.0 <= gap <= self._max_step:
            return self._running_time + gap
        return self._running_time if gap < 0.0 else self._running_time + self._max_step

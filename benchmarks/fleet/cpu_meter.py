"""Measures the CPU use of another process more precisely than ``/proc``, which counts in steps of 10 ms."""

import time


class CpuMeter:
    """Measures all threads of a process, including those that exit, from the creation of the meter."""

    def __init__(self, pid: int) -> None:
        # This is how clock_getcpuclockid(3), which Python does not expose, encodes a process ID on Linux.
        self._clock = ~pid << 3 | 2
        self._began, self._used = time.monotonic(), time.clock_gettime(self._clock)

    def read_seconds(self, idle_cores: float = 0.0) -> float:
        """Return the CPU time that the process has used so far, beyond what it would have used while idle."""
        return time.clock_gettime(self._clock) - self._used - idle_cores * (time.monotonic() - self._began)

    def read_cores(self) -> float:
        """Return the average number of cores that the process has used so far."""
        return self.read_seconds() / (time.monotonic() - self._began)

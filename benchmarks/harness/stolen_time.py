"""``python -m benchmarks.harness.stolen_time CORE``: prints when a core ran no process of this machine.

The watcher runs before all other processes and sleeps nearly always. If it wakes late, the host of a virtual
machine had given the core to another one. For runs with real-time priority (``chrt --rr 1``).
"""

from __future__ import annotations

import bisect
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Final

from benchmarks.harness import machine

if TYPE_CHECKING:
    from collections.abc import Iterator

SLEEP: Final = 0.0005
LATE: Final = 0.00025
"""Seconds. Shorter absences are not detected."""

Span = tuple[float, float]
"""Start and end by ``time.perf_counter()``, which is the same for all processes."""


@contextlib.contextmanager
def noted() -> Iterator[list[Span]]:
    """Yield a list that has the core's absences after the block. It stays empty in runs without real-time
    priority.
    """
    found: list[Span] = []
    watches = []
    try:
        for core in set(machine.CORES or ()) if machine.before_others() else ():
            command = (sys.executable, "-m", "benchmarks.harness.stolen_time", str(core))
            watches.append(subprocess.Popen(command, stdout=subprocess.PIPE))
        for watch in watches:
            assert watch.stdout is not None
            watch.stdout.readline()  # it has started
        yield found
    finally:
        for watch in watches:
            watch.terminate()
            found += [(began, ended) for began, ended in json.loads(watch.communicate()[0])]


def without(away: list[Span], spans: list[Span]) -> list[Span]:
    """Return the spans that overlap with no absence of the core."""
    apart: list[Span] = []
    for began, ended in sorted(away):
        if apart and began <= apart[-1][1]:
            apart[-1] = (apart[-1][0], max(ended, apart[-1][1]))
        else:
            apart.append((began, ended))
    ends = [ended for _, ended in apart]
    return [
        span
        for span in spans
        if (next_ := bisect.bisect_right(ends, span[0])) == len(apart) or apart[next_][0] >= span[1]
    ]


def _watch(core: int) -> None:
    ended = False

    def end(*_: object) -> None:
        nonlocal ended
        ended = True

    signal.signal(signal.SIGTERM, end)
    os.sched_setaffinity(0, {core})
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(2))
    print("watching", flush=True)
    found, last = [], time.perf_counter()
    while not ended:
        time.sleep(SLEEP)
        now = time.perf_counter()
        if now - last > SLEEP + LATE:
            found.append((last, now))
        last = now
    print(json.dumps(found))


if __name__ == "__main__":
    _watch(int(sys.argv[1]))

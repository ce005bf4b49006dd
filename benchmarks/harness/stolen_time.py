"""Detects the periods in which the hypervisor took a core away from this virtual machine.

``python -m benchmarks.harness.stolen_time CORE`` runs a high-priority watcher that sleeps in short intervals.
A late wakeup means that the host gave the core to another guest. This works only if the benchmark runs with
real-time priority (``chrt --rr 1``).
"""

import bisect
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Final

from benchmarks.harness import machine

SLEEP: Final = 0.0005
LATE: Final = 0.00025
"""The shortest wakeup delay, in seconds, that is reported as stolen time."""

type Span = tuple[float, float]
"""Start and end times from ``time.perf_counter()``, which is comparable across processes."""


@contextlib.contextmanager
def record() -> Iterator[list[Span]]:
    """Yield a list that is filled with the periods of stolen time when the block exits.

    Without real-time priority, the list stays empty.
    """
    found: list[Span] = []
    watches = []
    try:
        for core in set(machine.CORES or ()) if machine.has_realtime_priority() else ():
            command = (sys.executable, "-m", "benchmarks.harness.stolen_time", str(core))
            watches.append(subprocess.Popen(command, stdout=subprocess.PIPE))
        for watch in watches:
            assert watch.stdout is not None
            watch.stdout.readline()  # wait for the watcher to start
        yield found
    finally:
        for watch in watches:
            watch.terminate()
            found += [(began, ended) for began, ended in json.loads(watch.communicate()[0])]


def without(away: list[Span], spans: list[Span]) -> list[Span]:
    """Return the spans that do not overlap any period of stolen time."""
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

"""Detects the Nacos applications that could not reach the registry while they were starting.

Spring only logs a warning if it cannot read a configuration, and then runs with the defaults in its jar.

No single component can detect this. The sidecar's relay observes when the application cannot reach the
registry (an *interruption*) and when it registers or subscribes, but not when its container restarts. The
sidecar therefore records *interrupted periods*, which it sends with every relayed connection. Each period
ends at an interruption. It begins at the previous registration, but at most `MAX_STARTUP_TIME` earlier.

The operator reports when the pod's containers started, and the registry checks whether one of them started
within a period. A restarted container has a later start time, so its warning ends without any cleanup.

All times are whole Unix seconds from the clock of the pod's node.
"""

import re
from typing import Final

Period = tuple[int, int]
"""The start of a period, which is exclusive, and its end, which is inclusive."""

PERIODS_FIELD: Final = "interrupted"
"""The field of the relay's client header that contains the periods."""

MAX_STARTUP_TIME: Final = 300
"""An application is assumed to have read its configurations this many seconds after it starts."""

MAX_PERIODS: Final = 16
MAX_PERIODS_LENGTH: Final = MAX_PERIODS * len("1800000000-1800000000,")


def add_interruption(periods: list[Period], *, registered_at: int, now: int) -> list[Period]:
    """Return the periods after an interruption, given the time of the application's latest registration."""
    start = max(registered_at, now - MAX_STARTUP_TIME)
    if start >= now:
        return periods
    if periods and start < periods[-1][1]:
        previous_start, previous_end = periods[-1]
        return [*periods[:-1], (previous_start, max(previous_end, now))]
    if len(periods) >= MAX_PERIODS:
        # Keep the first period, because it is the one that can contain the start of the pod.
        periods = [periods[0], *periods[2:]]
    return [*periods, (start, now)]


def format_periods(periods: list[Period]) -> str:
    return ",".join(f"{start}-{end}" for start, end in periods)


def find_interrupted_start(periods: str, start_times: str) -> int | None:
    """Return the first of the comma-separated start times that lies within one of the formatted periods."""
    bounds = [(int(start), int(end)) for start, end in re.findall(r"([0-9]{1,10})-([0-9]{1,10})", periods)]
    for started_at in map(int, re.findall(r"[0-9]{1,10}", start_times)):
        if any(start < started_at <= end for start, end in bounds):
            return started_at
    return None

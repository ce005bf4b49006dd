"""Runs a registry that logs the pauses of its event loop.

A pause is the CPU time that the process uses between two ticks of a timer, so it excludes the time that other
processes take. Probes from outside would also measure the load generator's busy core.
"""

import asyncio
import re
import sys
import time
from typing import Final

from rollbook_registry.app import cli
from rollbook_registry.runtime.loop_monitor import EventLoopMonitor

TICK_SECONDS: Final = 0.005


def find_longest_pause(log: str) -> float:
    """Return the longest pause in a part of the log, in milliseconds."""
    return max(map(float, re.findall(r"pause_ms=([\d.]+)", log)), default=TICK_SECONDS * 1000)


def _tick(previous: float) -> None:
    now = time.process_time()
    if now - previous > TICK_SECONDS:
        print(f"pause_ms={(now - previous) * 1000:.1f}", file=sys.stderr, flush=True)
    asyncio.get_running_loop().call_later(TICK_SECONDS, _tick, now)


def main() -> None:
    enter = EventLoopMonitor.__enter__

    def enter_and_tick(self: EventLoopMonitor) -> EventLoopMonitor:
        _tick(time.process_time())
        return enter(self)

    EventLoopMonitor.__enter__ = enter_and_tick  # type: ignore[method-assign,assignment]
    cli.main()

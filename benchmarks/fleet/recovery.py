"""Checks how the CPU time of a recovery grows with the fleet."""

from collections.abc import Mapping
from typing import Final

FIGURES: Final = {
    "server_cpu_seconds": "CPU seconds, including the startup",
    "recovery_seconds": "Seconds until all pods are back",
    "attempts": "Connection attempts",
}

MAX_GROWTH: Final = 1.3
"""The largest factor by which the CPU time per pod may grow when the fleet doubles in size.

Some growth is expected, because a larger fleet takes longer to reconnect. Meanwhile, the connected pods send
health checks and the others keep retrying.
"""


def judge(whole: Mapping[str, float], half: Mapping[str, float]) -> list[tuple[str, bool]]:
    if "server_cpu_seconds" not in whole.keys() & half.keys():
        return [("CPU time for each pod: not measured", False)]
    growth = whole["server_cpu_seconds"] / half["server_cpu_seconds"] / 2
    text = f"CPU time for each pod: {growth:.2f} times that of half the fleet, with a target of {MAX_GROWTH}"
    return [(text, growth <= MAX_GROWTH)]

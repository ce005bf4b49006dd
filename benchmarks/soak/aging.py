"""Runs a program with its long retention periods measured in simulated days. SIGUSR1 starts a new day.

The registry remembers terminated pods for a day and deleted configurations for a month, and the operator
remembers terminated pods for two hours, so none of these records would expire during a short run. This module
shortens the retention periods and the cleanup intervals, but does not change the code that uses them. It
scales each period to the measured length of recent simulated days, so that the period covers the same number
of operations on any machine.
"""

import ctypes
import importlib
import math
import os
import signal
import sys
import time
from pathlib import Path
from typing import Final

DAY: Final = 86_400.0

REGISTRY: Final = "benchmarks.fleet.registry_program"
OPERATOR: Final = "rollbook_operator.cli"

_PACKAGES: Final = {REGISTRY: "rollbook_registry", OPERATOR: "rollbook_operator"}
_PERIODS: Final = {
    "rollbook_registry": {
        "naming.model.fencing": "FENCE_TTL",
        "configs.core.history_retention": "DELETED_KEPT",
    },
    "rollbook_operator": {"pods.controller": "FENCE_MEMORY"},
}
_CLEANUP_INTERVALS: Final = {
    "rollbook_registry": {
        "naming.catalog": "FENCE_CLEANUP_INTERVAL",
        "configs.publish_and_rollback": "CLEANUP_INTERVAL",
    },
}

ALLOCATED_VARIABLE: Final = "ALLOCATED_BYTES_FILE"
"""Names a file to which the program appends its allocated memory at the start of each day."""


class _HeapStatistics(ctypes.Structure):
    """The result of glibc's ``mallinfo2``."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    )


def _read_allocated_bytes() -> int:
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _HeapStatistics
    heap = mallinfo()
    return int(heap.uordblks + heap.hblkhd)


def main() -> None:
    """Run the module named by the first command-line argument."""
    program = importlib.import_module(sys.argv.pop(1))
    package = _PACKAGES[program.__name__]
    for path, name in _CLEANUP_INTERVALS.get(package, {}).items():
        setattr(importlib.import_module(f"{package}.{path}"), name, 2.0)
    modules = {name: importlib.import_module(f"{package}.{path}") for path, name in _PERIODS[package].items()}
    periods = {name: getattr(module, name) / DAY for name, module in modules.items()}
    day_starts: list[float] = []

    def start_day(*_: object) -> None:
        day_starts.append(now := time.monotonic())
        if path := os.environ.get(ALLOCATED_VARIABLE):
            with Path(path).open("a") as file:
                print(_read_allocated_bytes(), file=file)
        for name, days in periods.items():
            if len(day_starts) > (whole := math.ceil(days)):
                setattr(modules[name], name, (now - day_starts[-1 - whole]) * days / whole)

    signal.signal(signal.SIGUSR1, start_day)
    program.main()

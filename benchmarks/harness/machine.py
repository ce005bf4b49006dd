"""Pins processes to cores, describes the machine, and reads CPU and memory usage."""

import contextlib
import importlib.metadata
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

BUSY: Final = 0.15
"""A result is marked as busy if other processes used more than this many cores on average."""

_PROC: Final = Path("/proc")
_PACKAGES: Final = ("rollbook", "aiohttp", "msgspec", "uvloop", "prometheus-client", "structlog")


def cores() -> tuple[int, int] | None:
    """Return the cores for the server and the load generator, or ``None`` if pinning is not possible."""
    if not hasattr(os, "sched_getaffinity"):
        return None
    usable = sorted(os.sched_getaffinity(0))
    return (usable[0], usable[-1]) if len(usable) > 1 else None


CORES: Final = cores()
"""Determined before any process is pinned."""


def pin_load() -> None:
    """Pin this process, which generates the load, to its core."""
    if CORES is not None:
        os.sched_setaffinity(0, {CORES[1]})


@contextlib.contextmanager
def on_server_core() -> Iterator[None]:
    """Pin any process that is started within the block to the server's core."""
    if CORES is None:
        yield
        return
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {CORES[0]})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def allow_both_cores(pid: int) -> None:
    """Let a running process use the load generator's core as well."""
    if CORES is not None:
        for task in (_PROC / str(pid) / "task").iterdir():
            with contextlib.suppress(ProcessLookupError):  # the thread might have exited
                os.sched_setaffinity(int(task.name), set(CORES))


def load_average() -> list[float]:
    """Return the 1-, 5-, and 15-minute load averages, or an empty list if they are unavailable."""
    try:
        return [round(n, 2) for n in os.getloadavg()]
    except AttributeError, OSError:
        return []


class BackgroundLoad:
    """Measures the CPU usage of unrelated processes during a benchmark."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._all, self._own = _busy_seconds(), _own_seconds()
        self.load_average = load_average()

    def others(self) -> float | None:
        """Return the average number of cores used by unrelated processes, or ``None`` if it is unknown.

        This includes time stolen by the hypervisor. Call it after all child processes have exited, because
        running children are counted as unrelated.
        """
        now = _busy_seconds()
        if now is None or self._all is None:
            return None
        others = (now - self._all) - (_own_seconds() - self._own)
        return max(0.0, others / (time.monotonic() - self._began))


def _busy_seconds() -> float | None:
    try:
        first = (_PROC / "stat").read_text().split("\n", 1)[0]
    except OSError:
        return None
    # Exclude interrupts, because the benchmark's own traffic causes most of them. See proc_stat(5).
    user, nice, system, _idle, _waiting, _irq, _softirq, stolen = (int(n) for n in first.split()[1:9])
    return (user + nice + system + stolen) / os.sysconf("SC_CLK_TCK")


def _own_seconds() -> float:
    used = os.times()
    return used.user + used.system + used.children_user + used.children_system


def describe() -> dict[str, Any]:
    """Return a description of the machine and the installed packages."""
    return {
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "processor": _processor(),
        "cores": os.cpu_count(),
        "server_core": CORES[0] if CORES else None,
        "load_core": CORES[1] if CORES else None,
        "before_others": has_realtime_priority(),
        "python": platform.python_version(),
        "packages": {name: importlib.metadata.version(name) for name in _PACKAGES},
    }


def has_realtime_priority() -> bool:
    """Return whether this process and its children have real-time priority (``chrt --rr 1``)."""
    return hasattr(os, "sched_getscheduler") and os.sched_getscheduler(0) in {os.SCHED_FIFO, os.SCHED_RR}


def _processor() -> str:
    with contextlib.suppress(OSError):
        for line in (_PROC / "cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or "unknown"


def cpu_seconds(pid: int) -> float | None:
    """Return the CPU time of a process, or ``None`` if it is unavailable."""
    try:
        text = (_PROC / str(pid) / "stat").read_text()
    except OSError:
        return None
    # The name, in parentheses, may contain anything. User and system time are fields 14 and 15 (proc(5)).
    fields = text[text.rindex(")") + 2 :].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mib(pid: int, *, peak: bool = False) -> float:
    """Return the resident memory of a process. Only Linux reports the peak."""
    if _PROC.joinpath(str(pid), "status").exists():
        for line in (_PROC / str(pid) / "status").read_text().splitlines():
            if line.startswith("VmHWM:" if peak else "VmRSS:"):
                return int(line.split()[1]) / 1024
    shown = subprocess.run(["ps", "-o", "rss=", "-p", str(pid)], capture_output=True, text=True, check=True)
    return int(shown.stdout) / 1024


def reset_peak_memory(pid: int) -> None:
    """Reset the peak of a process to its current resident memory. See proc_pid_clear_refs(5)."""
    (_PROC / str(pid) / "clear_refs").write_text("5")


def private_mib(pid: int) -> float | None:
    """Return the unshared resident memory of a process in MiB, or ``None`` if it is unavailable."""
    try:
        lines = (_PROC / str(pid) / "smaps_rollup").read_text().splitlines()
    except OSError:
        return None
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private_")) / 1024


def script(name: str) -> str:
    """Return the path of a console script in this environment."""
    return str(Path(sys.executable).parent / name)

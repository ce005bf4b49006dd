"""Limits a process to a fraction of a core with a control group, which requires root privileges."""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from benchmarks.harness.process import Skipped

PERIOD_MICROSECONDS: Final = 10_000
"""A short period makes the process behave as on a slower core. The default of 100 ms would add pauses."""

_ROOT: Final = Path("/sys/fs/cgroup")


@contextlib.contextmanager
def open_cpu_quota(name: str, cores: float) -> Iterator[Callable[[int], object]]:
    """Yield a function that applies the quota to a process ID. The processes must exit within the block."""
    quota = round(PERIOD_MICROSECONDS * cores)
    if (_ROOT / "cgroup.controllers").exists():
        parent, settings = _ROOT, {"cpu.max": f"{quota} {PERIOD_MICROSECONDS}"}
    else:
        parent = _ROOT / "cpu"
        settings = {"cpu.cfs_period_us": str(PERIOD_MICROSECONDS), "cpu.cfs_quota_us": str(quota)}
    group = parent / f"rollbook-bench-{os.getpid()}-{name}"
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            for file, value in settings.items():
                (group / file).write_text(value)
        except OSError as error:
            raise Skipped(f"cannot set a CPU quota, which requires root privileges: {error}") from None
        yield lambda pid: (group / "cgroup.procs").write_text(str(pid))

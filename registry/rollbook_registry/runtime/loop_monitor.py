"""Detection of code that blocks the event loop.

A task resets a kernel timer 20 times per second. If the event loop is blocked, the timer fires and its signal
handler records the current stack. This is much cheaper than asyncio's debug mode, where timing a callback
usually costs more than running it.
"""

import asyncio
import contextlib
import dataclasses
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Final, Self

import structlog

from rollbook_registry.runtime.essential_tasks import start_essential_task
from rollbook_registry.runtime.metrics import RuntimeMetrics

log = structlog.get_logger("rollbook.registry")

CHECK_PERIOD: Final = 0.05
MAX_LOGGED_FRAMES: Final = 3
SLOW_STEP_LOG_INTERVAL: Final = 60.0
_PACKAGE_DIRECTORY: Final = str(Path(__file__).parent.parent)


@dataclasses.dataclass(eq=False, repr=False)
class EventLoopMonitor:
    """Measures event loop lag and logs callbacks that block the loop for more than ``max_step`` seconds.

    The log includes the stack only if the loop runs in the main thread and the platform has ``setitimer``.
    """

    _metrics: RuntimeMetrics
    _: dataclasses.KW_ONLY
    max_step: float
    on_check: Callable[[], None] = lambda: None
    collector_seconds: Callable[[], float] = lambda: 0.0

    def __post_init__(self) -> None:
        self._slow_frames = ""
        self._logged_at: float | None = None
        self._logged_seconds = 0.0
        self._unlogged = 0
        self._can_trace = (
            hasattr(signal, "setitimer") and threading.current_thread() is threading.main_thread()
        )
        self._task: asyncio.Task[None]

    def __enter__(self) -> Self:
        if self._can_trace:
            self._previous_handler = signal.signal(signal.SIGALRM, self._on_alarm)
            # Avoid interrupting system calls in other threads, such as disk writes.
            signal.siginterrupt(signal.SIGALRM, False)  # noqa: FBT003
        self._task = start_essential_task(self._monitor_event_loop(), "event loop monitor")
        return self

    def __exit__(self, *exc: object) -> None:
        self._task.cancel()
        if self._can_trace:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, self._previous_handler)

    async def _monitor_event_loop(self) -> None:
        while True:
            self._slow_frames = ""
            due = time.monotonic() + CHECK_PERIOD
            cpu, collector = time.process_time(), self.collector_seconds()
            if self._can_trace:
                signal.setitimer(signal.ITIMER_REAL, CHECK_PERIOD + self.max_step)
            self.on_check()
            await asyncio.sleep(CHECK_PERIOD)
            late = max(0.0, time.monotonic() - due)
            self._metrics.lateness.observe(late)
            if late > self.max_step:
                self._log_slow_step(
                    late, cpu=time.process_time() - cpu, collector=self.collector_seconds() - collector
                )

    def _on_alarm(self, _: int, frame: FrameType | None) -> None:
        # Do not log here, because the signal may have interrupted another logging call.
        with contextlib.suppress(Exception):
            self._slow_frames = _format_frames(frame)

    def _log_slow_step(self, late: float, *, cpu: float, collector: float) -> None:
        self._metrics.slow_callbacks.inc()
        now = time.monotonic()
        is_recent = self._logged_at is not None and now - self._logged_at < SLOW_STEP_LOG_INTERVAL
        # A short pause must not keep a much longer pause out of the log.
        if is_recent and late < 2 * self._logged_seconds:
            self._unlogged += 1
            return
        log.warning(
            "loop_held",
            seconds=round(late, 3),
            cpu=round(cpu, 3),
            collector=round(collector, 3),
            step=self._slow_frames or "unknown",
            untold=self._unlogged,
            remedy="if cpu is much lower than seconds, give the registry more CPU; if collector is close to "
            "seconds, the cause was garbage collection (see --collect-interval); otherwise, report a bug",
        )
        self._logged_at, self._logged_seconds, self._unlogged = now, late, 0


def _format_frames(frame: FrameType | None) -> str:
    """Format the innermost stack frames that belong to this package, each followed by its caller."""
    named: list[str] = []
    while frame is not None and len(named) < MAX_LOGGED_FRAMES:
        path = frame.f_code.co_filename
        if path.startswith(_PACKAGE_DIRECTORY):
            place = path.removeprefix(_PACKAGE_DIRECTORY).lstrip("/")
            named.append(f"{place}:{frame.f_lineno} {frame.f_code.co_qualname}")
        frame = frame.f_back
    return " < ".join(named)

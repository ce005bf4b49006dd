"""Garbage collection that rarely blocks the event loop.

Commands and clients leave no reference cycles (``tests/unit/registry/test_reference_cycles.py``), so
Python's full collections find nothing. With 100,000 plain HTTP clients they take 85 ms. Therefore:

- Objects that exist after the start are frozen.
- Young objects are collected several times a second. Python does so only when their number grows. Where new
  objects replace old ones, it would let 100,000 accumulate, which take 50 ms. In between, Python collects
  them less often than by default, because most are parts of requests that end soon.
- A full collection runs at long intervals, when the process is idle.
"""

from __future__ import annotations

import gc
import time
from typing import TYPE_CHECKING, Final, Literal, Self

if TYPE_CHECKING:
    from rollbook_registry.metrics import RuntimeMetrics
    from rollbook_registry.runtime.memory_compaction import MemoryCompaction

IDLE_CPU_SHARE: Final = 0.5
"""The process counts as idle below this share of a core."""

CPU_WINDOW: Final = 1.0

MAX_DEFERRED_INTERVALS: Final = 2.0
"""A busy process defers a full collection up to this number of intervals."""

YOUNG_OBJECTS: Final = 20_000
"""New objects after which Python collects them by itself; it takes about 1 ms."""

_DISABLED_THRESHOLD: Final = 2**31 - 1
"""Keeps Python from full collections of its own."""


class FullCollectionSchedule:
    def __init__(self, now: float, cpu: float, *, interval: float) -> None:
        self._interval = interval
        self._last_collection = now
        self._window = (now, cpu)
        self.idle = False

    def is_full_collection_due(self, now: float, cpu: float) -> bool:
        started, used = self._window
        if now - started >= CPU_WINDOW:
            self.idle = cpu - used < IDLE_CPU_SHARE * (now - started)
            self._window = now, cpu
        due = (
            0 < self._interval * (1.0 if self.idle else MAX_DEFERRED_INTERVALS) <= now - self._last_collection
        )
        if due:
            self._last_collection = now
        return due


class GarbageCollector:
    """Controls Python's garbage collector within its ``with`` block."""

    def __init__(self, metrics: RuntimeMetrics, *, interval: float, compaction: MemoryCompaction) -> None:
        self._metrics = metrics
        self._compaction = compaction
        self._schedule = FullCollectionSchedule(time.monotonic(), time.process_time(), interval=interval)
        self._started_at = 0.0
        self._thresholds = gc.get_threshold()
        self.pause_seconds = 0.0

    def __enter__(self) -> Self:
        gc.callbacks.append(self._on_collection)
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS, self._thresholds[1], _DISABLED_THRESHOLD)
        gc.enable()
        return self

    def __exit__(self, *exc: object) -> None:
        gc.set_threshold(*self._thresholds)
        gc.unfreeze()
        gc.callbacks.remove(self._on_collection)

    def collect_garbage(self) -> None:
        """Collect young objects, or everything if it is time; to be called several times a second."""
        now = time.monotonic()
        everything = self._schedule.is_full_collection_due(now, time.process_time())
        if self._compaction.is_due(now) and self._schedule.idle:
            self._compaction.compact_memory()
            return
        young = 1 if gc.get_count()[1] >= self._thresholds[1] else 0
        gc.collect(2 if everything else young)

    def _on_collection(self, phase: Literal["start", "stop"], info: dict[str, int]) -> None:
        if phase == "start":
            self._started_at = time.perf_counter()
            return
        duration = time.perf_counter() - self._started_at
        self.pause_seconds += duration
        self._metrics.record_collection(info["generation"], duration, info["collected"])

"""Garbage collector tuning that keeps event loop pauses short.

Commands and client connections leave no reference cycles behind, which
``tests/unit/registry/runtime/test_*_cycles.py`` verify. Full collections therefore find nothing, yet they
would take up to a second with a full catalog. This module bounds the cost of routine collections:

- Young objects are collected several times per second. Python triggers a collection only when the number of
  objects grows, so under steady churn it would let 100,000 young objects accumulate and then take 50 ms to
  scan them. The automatic threshold is also raised, because most young objects belong to short-lived
  requests.
- Whenever enough old objects have accumulated, they are collected once and then frozen, so that the collector
  skips them. The objects that exist after startup are frozen as well.
- Otherwise, old objects are collected only at long intervals, preferably while the process is idle.

If a bug does leave a cycle among frozen objects, none of these collections can free it. A scheduled
collection therefore scans the frozen objects too if their number has grown by a quarter since their last
scan. This limits a leak to a fraction of the heap, and a registry of constant size never pays for the scan.
"""

import gc
import time
from collections import Counter
from typing import Final, Literal, Self

import structlog

from rollbook_registry.runtime.metrics import RuntimeMetrics

log = structlog.get_logger("rollbook.registry")

IDLE_CPU_SHARE: Final = 0.5
"""The process is considered idle while it uses less than this fraction of a CPU core."""

CPU_WINDOW: Final = 1.0

MAX_DEFERRED_INTERVALS: Final = 2.0
"""A busy process postpones a full collection until this many intervals have passed since the last one."""

YOUNG_OBJECTS: Final = 20_000
"""Number of new objects that triggers an automatic collection, which takes about 1 ms."""

MAX_OLD_OBJECTS: Final = 10_000
"""Number of old objects that causes a freeze. Reference counting still frees frozen objects."""

MAX_FROZEN_GROWTH: Final = 1.25
"""The factor by which the number of frozen objects can grow before they are scanned again."""

MIN_LEAKED_OBJECTS: Final = 10_000
"""Number of unreachable frozen objects that indicates a leak. Startup alone leaves fewer than this."""

_DISABLED_THRESHOLD: Final = 2**31 - 1
"""A threshold high enough that Python never starts a full collection by itself."""


def count_old_objects() -> int:
    """Count the objects in the oldest generation without letting another thread run.

    The list from ``gc.get_objects`` also refers to tuples that other threads are still building, and resizing
    such a tuple raises `SystemError`. Python switches threads only between bytecode instructions, so the list
    must be created and released within one instruction, which ``map`` achieves.
    """
    return sum(map(len, map(gc.get_objects, [2])))


def _scan_frozen_objects() -> None:
    """Scan all objects, report and free any leak, and freeze the remaining objects again."""
    gc.unfreeze()
    # This flag makes the collector list unreachable objects in `gc.garbage` instead of freeing them.
    flags = gc.get_debug()
    gc.set_debug(flags | gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(flags)
    leaked = Counter(map(type, gc.garbage))
    gc.garbage.clear()
    # Freeing the objects takes a second scan, which doubles the pause. If there are only a few, leave them
    # for a later scan, which will count them again.
    if leaked.total() >= MIN_LEAKED_OBJECTS:
        gc.collect()
        log.warning(
            "memory_leak_found",
            objects=leaked.total(),
            types={f"{kind.__module__}.{kind.__qualname__}": count for kind, count in leaked.most_common(10)},
            effect="the leaked objects were freed, which paused the registry; report this as a bug",
        )
    gc.freeze()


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
    """A context manager that takes over the scheduling of Python's garbage collector."""

    def __init__(self, metrics: RuntimeMetrics, *, interval: float) -> None:
        self._metrics = metrics
        self._frozen_after_scan = self._promotions = 0
        self._schedule = FullCollectionSchedule(time.monotonic(), time.process_time(), interval=interval)
        self._started_at = 0.0
        self._thresholds = gc.get_threshold()
        self.pause_seconds = 0.0

    def __enter__(self) -> Self:
        gc.callbacks.append(self._on_collection)
        gc.freeze()
        self._frozen_after_scan = gc.get_freeze_count()
        gc.set_threshold(YOUNG_OBJECTS, self._thresholds[1], _DISABLED_THRESHOLD)
        gc.enable()
        return self

    def __exit__(self, *exc: object) -> None:
        gc.set_threshold(*self._thresholds)
        gc.unfreeze()
        gc.callbacks.remove(self._on_collection)

    def collect_garbage(self) -> None:
        """Collect young objects, or all objects when due. Call this several times per second."""
        is_due = self._schedule.is_full_collection_due(time.monotonic(), time.process_time())
        gc.collect(1 if is_due or gc.get_count()[1] >= self._thresholds[1] else 0)
        # Python counts the collections that have added old objects since the last full collection.
        has_grown, self._promotions = gc.get_count()[2] != self._promotions, gc.get_count()[2]
        if has_grown and count_old_objects() > MAX_OLD_OBJECTS:
            gc.collect()
            gc.freeze()
        elif is_due:
            gc.collect()
        # Counting the frozen objects visits each of them, so it is too slow to do on every call.
        if is_due and gc.get_freeze_count() > MAX_FROZEN_GROWTH * self._frozen_after_scan:
            _scan_frozen_objects()
            self._frozen_after_scan = gc.get_freeze_count()

    def _on_collection(self, phase: Literal["start", "stop"], info: dict[str, int]) -> None:
        if phase == "start":
            self._started_at = time.perf_counter()
            return
        duration = time.perf_counter() - self._started_at
        self.pause_seconds += duration
        freed = 0 if gc.get_debug() & gc.DEBUG_SAVEALL else info["collected"]
        self._metrics.record_collection(info["generation"], duration, freed)

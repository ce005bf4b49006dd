"""Returns memory to the operating system after a large number of instances have been removed.

An allocator can release a block only when the block is completely empty. The few objects that outlive removed
instances, such as their events, are scattered across nearly all blocks and pin them. When the process is
idle, this module serializes those objects, frees them, and recreates them close together.

Python's own allocator uses 1 MiB arenas and returns only about a third of the free memory. The C library's
allocator works with 4 KiB pages and returns nearly all of it. The container image therefore sets
``PYTHONMALLOC=malloc``, even though this makes requests up to 10% slower.
"""

from __future__ import annotations

import functools
import gc
import pickle
import time
import weakref
from typing import TYPE_CHECKING, Any, Final

import structlog

from rollbook_common.program.heap import trim_heap

if TYPE_CHECKING:
    from collections import deque
    from collections.abc import Callable, Sequence

log = structlog.get_logger("rollbook.registry")

MIN_DEPARTED: Final = 10_000
"""Minimum number of removed instances that justifies a compaction. They occupy about 15 MiB."""

STEADY_WITHIN: Final = 1000
"""The instance count is considered stable while it varies by no more than this."""

_CachedFunction: Final = type(functools.cache(gc.collect))


class MemoryCompaction:
    """Detects when a compaction is worthwhile, and performs it.

    Args:
        containers: The containers whose content outlives removed instances.
        count_instances: Returns the current number of instances.
        delay: Seconds to wait after the removals, so that the emptied services are removed as well.
        indexes: Dictionaries to shrink, because deleting keys never frees any of their capacity.
    """

    def __init__(
        self,
        containers: Sequence[dict[Any, Any] | deque[Any]],
        count_instances: Callable[[], int],
        *,
        delay: float,
        indexes: Sequence[dict[Any, Any]] = (),
    ) -> None:
        self._indexes = indexes
        self._containers = containers
        self._delay = delay
        self._count_instances = count_instances
        # Avoid gc.get_objects(), whose temporary list would leave the process 0.5 MiB larger.
        caches = (o for o in gc.get_referrers(_CachedFunction) if type(o) is _CachedFunction)
        # The references must be weak. One of these caches holds the prepared statements of the SQLite
        # connection, and a closed connection keeps its file lock until all of its statements are freed.
        self._cached_functions = weakref.WeakSet(caches)
        self._most_instances = 0
        self._steady_count = 0
        self._steady_since = 0.0

    def is_due(self, now: float) -> bool:
        """Return whether the instance count has dropped substantially and then stayed stable for a while."""
        count = self._count_instances()
        self._most_instances = most = max(self._most_instances, count)
        if abs(count - self._steady_count) > STEADY_WITHIN:
            self._steady_count, self._steady_since = count, now
        return most - count >= max(MIN_DEPARTED, most // 4) and now - self._steady_since >= self._delay

    def compact_memory(self) -> None:
        began = time.perf_counter()
        for function in self._cached_functions:
            function.cache_clear()
        for index in self._indexes:
            if len(index) <= self._most_instances // 4:  # Copying a fuller index would prolong the pause.
                remaining = index.copy()
                index.clear()
                index.update(remaining)
        self._rebuild_containers()
        trim_heap()
        self._most_instances = 0
        log.info("memory_returned", seconds=round(time.perf_counter() - began, 3))

    def _rebuild_containers(self) -> None:
        packed = pickle.dumps(self._containers, pickle.HIGHEST_PROTOCOL)
        for container in self._containers:
            container.clear()
        gc.collect()  # also clears Python's free lists of tuples, lists, and floats
        for container, former in zip(self._containers, pickle.loads(packed), strict=True):  # noqa: S301
            if isinstance(container, dict):
                container.update(former)
            else:
                container.extend(former)

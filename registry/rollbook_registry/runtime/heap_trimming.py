"""Returns memory to the operating system after many instances have been removed.

The C library's allocator can release any 4 KiB page that is completely empty, whereas Python's own allocator
needs an empty arena of 1 MiB. The container image therefore sets ``PYTHONMALLOC=malloc``, even though this
makes requests up to 10% slower. The pages do become empty, because the histories that outlive instances are
kept in large buffers. See ``naming/containers/packed_log.py``.
"""

import math
from collections.abc import Iterator
from typing import Final

from rollbook.model.name_caches import clear_name_caches
from rollbook_common.program.heap import trim_heap
from rollbook_common.program.pacing import run_slice

MIN_REMOVED: Final = 10_000
"""Minimum number of removed instances and services that justifies trimming. They occupy about 15 MiB."""

TRIM_INTERVAL: Final = 1.0
"""Trimming is repeated often, because its pause grows with the amount of memory that it releases."""

TRIM_DURATION: Final = 180.0
"""Seconds for which trimming continues after a mass removal, so that it includes the emptied services."""


class HeapTrimmer:
    def __init__(self) -> None:
        self._peak = self._trimmed_count = 0
        self._trimmed_at = self._trim_until = -math.inf
        self._clearing: Iterator[None] | None = None

    def trim_if_due(self, count: int, now: float) -> None:
        """Trim the heap if ``count``, the number of instances and services, has dropped sharply.

        Call this several times per second.
        """
        self._peak = max(self._peak, count)
        if self._peak - count >= max(MIN_REMOVED, self._peak // 4):
            self._peak, self._trim_until = count, now + TRIM_DURATION
        if self._clearing is None and now - self._trimmed_at >= TRIM_INTERVAL:
            if now < self._trim_until and count < self._trimmed_count:
                self._clearing = clear_name_caches()
            self._trimmed_at, self._trimmed_count = now, count
        if self._clearing is not None and run_slice(self._clearing):
            self._clearing = None
            trim_heap()

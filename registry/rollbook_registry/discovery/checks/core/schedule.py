"""Decide when each instance is due for a health check.

A new instance is checked as soon as possible, subject to a rate limit that avoids a burst of connections when
the registry starts. Its second check follows after a random fraction of the interval, so that instances that
were registered together are spread out from then on. If the checker falls behind, missed checks are skipped.

Due times are kept in a heap. Removing an item from the middle of a heap is expensive, so a canceled or
rescheduled check leaves a stale item behind. Stale items are dropped when they reach the top, and the heap is
rebuilt when they outnumber the live ones.
"""

import dataclasses
import heapq
import math
from collections.abc import Callable, Hashable
from typing import NamedTuple


class DueCheck[K: Hashable](NamedTuple):
    key: K
    due_at: float


@dataclasses.dataclass(slots=True, eq=False)
class _ScheduledCheck:
    """The scheduling state of one instance.

    A heap item is live only if it carries the current ``heap_number``. A check that is in progress has no
    live item.
    """

    interval: float
    due_at: float
    first: bool = True
    in_progress: bool = False
    heap_number: int = 0


class CheckSchedule[K: Hashable]:
    """A priority queue of health checks.

    Callers pass in the current time in seconds, from a clock that excludes stalls of the process.

    Args:
        rng: Returns a random number in the range [0, 1).
        first_rate: Maximum number of initial checks per second.
    """

    def __init__(self, *, rng: Callable[[], float], first_rate: float) -> None:
        self._rng = rng
        self._first_check_spacing = 1.0 / first_rate
        self._next_first_check = -math.inf
        self._scheduled: dict[K, _ScheduledCheck] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._last_heap_number = 0

    def __len__(self) -> int:
        return len(self._scheduled)

    def schedule_check(self, key: K, interval: float, *, now: float) -> None:
        """Schedule an initial check. If one is already queued for ``key``, it keeps its position."""
        known = self._scheduled.get(key)
        if known is not None and known.first and not known.in_progress:
            known.interval = interval
            return
        at = max(self._next_first_check, now)
        self._next_first_check = at + self._first_check_spacing
        self._scheduled[key] = check = _ScheduledCheck(interval, at)
        self._push_to_heap(key, check)

    def change_interval(self, key: K, interval: float, *, now: float) -> None:
        check = self._scheduled[key]
        check.interval = interval
        if not check.in_progress and check.due_at > now + interval:
            check.due_at = now + interval
            self._push_to_heap(key, check)

    def unschedule_check(self, key: K) -> None:
        self._scheduled.pop(key, None)

    def take_due_checks(self, *, now: float, limit: int) -> list[DueCheck[K]]:
        """Return up to ``limit`` due checks. Each stays in progress until :meth:`reschedule_check`."""
        due: list[DueCheck[K]] = []
        while len(due) < limit and self.next_due_at() is not None and self._heap[0][0] <= now:
            at, _, key = heapq.heappop(self._heap)
            self._scheduled[key].in_progress = True
            due.append(DueCheck(key, at))
        return due

    def reschedule_check(self, key: K, *, now: float) -> int:
        """Schedule the next check after one has finished, and return how many checks were missed."""
        check = self._scheduled[key]
        missed = 0
        if check.first:
            check.first = False
            # The factor is in the range (0, 1], so the second check is never due immediately.
            check.due_at = now + check.interval * (1.0 - self._rng())
        else:
            intervals = max(1, math.floor((now - check.due_at) / check.interval) + 1)
            check.due_at += intervals * check.interval
            missed = intervals - 1
        check.in_progress = False
        self._push_to_heap(key, check)
        return missed

    def next_due_at(self) -> float | None:
        heap = self._heap
        while heap:
            at, number, key = heap[0]
            check = self._scheduled.get(key)
            if check is not None and check.heap_number == number and not check.in_progress:
                return at
            heapq.heappop(heap)
        return None

    def _push_to_heap(self, key: K, scheduled: _ScheduledCheck) -> None:
        self._last_heap_number += 1
        scheduled.heap_number = self._last_heap_number
        heapq.heappush(self._heap, (scheduled.due_at, scheduled.heap_number, key))
        if len(self._heap) > 2 * len(self._scheduled) + 64:
            self._heap = [
                (c.due_at, c.heap_number, key) for key, c in self._scheduled.items() if not c.in_progress
            ]
            heapq.heapify(self._heap)

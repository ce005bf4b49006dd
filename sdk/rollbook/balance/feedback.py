"""Tracks response times, failures and in-flight requests for the instances of a service.

Load-aware strategies and outlier ejection both rely on these statistics. The cost of a request is estimated
as in Finagle's ``PeakEwma``: a slow response raises the estimate immediately, fast responses lower it
gradually, and the result is scaled by the number of in-flight requests.
"""

import collections
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from rollbook.balance.outlier_detection import Outliers
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey

DECAY_SECONDS: Final = 10.0
"""Time for the weight of a measurement to decay to 1/e. The value is Finagle's default."""

MIN_FIRST_FAILURE_SECONDS: Final = 1.0
"""Minimum response time to record if an instance's first request fails, because failures are often fast."""

UNKNOWN_RESPONSE_SECONDS: Final = 60.0
"""Response time to assume while an instance's first request is still in flight."""

MIN_SILENCE_SECONDS: Final = 0.1
"""Minimum time without a response before an instance is considered hung ("silent").

The actual limit is :data:`SILENCE_FACTOR` times the instance's typical response time, if that is longer.
"""

SILENCE_FACTOR: Final = 3.0

MAX_TRACKED_INSTANCES: Final = 10_000
"""Per-service limit on tracked instances. When it is reached, the oldest idle instance is evicted."""

MAX_REMEMBERED_CHANGES: Final = 256


class _InstanceStats:
    __slots__ = (
        "answer_count", "average_seconds", "in_flight", "is_removed", "last_answer_at", "measured_at",
        "peak_seconds", "typical_seconds", "waiting", "waiting_since",
    )  # fmt: skip

    def __init__(self) -> None:
        self.in_flight = 0
        self.answer_count = 0
        # Moving averages of the response time, or 0 if unknown. A slow response raises the peak immediately.
        self.average_seconds = 0.0
        self.peak_seconds = 0.0
        self.measured_at = -math.inf
        # Number of in-flight requests whose response has not started yet.
        self.waiting = 0
        self.waiting_since = 0.0
        self.last_answer_at = -math.inf
        # Approximate duration of the slowest recent successful requests, or 0 if unknown.
        self.typical_seconds = 0.0
        # An instance that has left the list is tracked until its last request finishes.
        self.is_removed = False


class Feedback:
    """Request statistics for the instances of one service.

    Report each request exactly once. Either call :meth:`begun` followed by :meth:`ended` or
    :meth:`abandoned`, or call :meth:`reported` for a request that has already completed.

    Args:
        clock: Function that returns monotonic time in seconds.
        outliers: Outlier detector that ejects failing instances. By default, no instance is ejected.
        decay: Time constant of the moving averages. See :data:`DECAY_SECONDS`.
    """

    __slots__ = ("_decay_seconds", "_recent_changes", "_stats", "changes", "clock", "outliers", "waiting")

    def __init__(
        self, clock: Callable[[], float], outliers: Outliers | None = None, *, decay: float = DECAY_SECONDS
    ) -> None:
        self.outliers = outliers
        self.changes = 0
        """A counter that increases whenever the in-flight count of any instance changes."""
        self.waiting = 0
        """The total number of in-flight requests whose response has not started yet."""
        self.clock = clock
        self._decay_seconds = decay
        self._stats: dict[InstanceKey, _InstanceStats] = {}
        # Most strategies do not need this log, so it starts with the first call to `changed_since`.
        self._recent_changes: collections.deque[InstanceKey] | None = None

    def begun(self, key: InstanceKey) -> None:
        """Report that a request has started."""
        known = self._get_stats(key)
        now = self.clock()
        if not known.waiting:
            known.waiting_since = now
        known.waiting += 1
        self.waiting += 1
        known.in_flight += 1
        self._record_in_flight_change(key)
        if self.outliers:
            self.outliers.begun(key, now)

    def answered(self, key: InstanceKey) -> None:
        """Report that a response has started to arrive. Call :meth:`ended` when it is complete."""
        known = self._stats.get(key)
        if known is not None and known.waiting:
            known.waiting -= 1
            self.waiting -= 1
            known.last_answer_at = self.clock()

    def ended(
        self, key: InstanceKey, seconds: float, *, failed: bool = False, answered: bool = False
    ) -> None:
        """Report the outcome of a request that was announced with :meth:`begun`.

        Args:
            key: Instance key.
            seconds: Time until the response started or the caller gave up.
            failed: Whether the instance caused a failure, such as a connection error, a timeout, or status
                502, 503 or 504.
            answered: Whether :meth:`answered` was called for this request.
        """
        if self._end_request(key, answered=answered):
            self.reported(key, seconds, failed=failed)

    def abandoned(self, key: InstanceKey, *, waited: bool = True) -> bool:
        """Report that the caller canceled a request that was announced with :meth:`begun`.

        The cancellation counts as a failure only if the instance appears to be hung.

        Args:
            key: Instance key.
            waited: Whether the caller was waiting for the instance when it canceled the request.

        Returns:
            Whether the request was counted as a failure.
        """
        silent = waited and self.silent(key)
        if not self._end_request(key) or self.outliers is None:
            return False
        if silent:
            now = self.clock()
            self.outliers.ended(
                key, now, failed=True, seconds=now - self._stats[key].waiting_since, silent=True
            )
        else:
            self.outliers.abandoned(key)
        return silent

    def reported(self, key: InstanceKey, seconds: float, *, failed: bool = False) -> None:
        """Report a request that has already completed. See :meth:`ended` for the arguments."""
        now = self.clock()
        known = self._get_stats(key)
        if self.outliers is not None:
            silent = failed and min(seconds, now - known.last_answer_at) > _silence_limit(known)
            self.outliers.ended(key, now, failed=failed, seconds=seconds, silent=silent)
        if not failed:
            known.last_answer_at = now
            known.typical_seconds = max(
                seconds, known.typical_seconds + (seconds - known.typical_seconds) / 10
            )
        known.answer_count += 1
        if failed:
            # An instance that fails quickly must not look fast and attract more traffic.
            seconds = max(seconds, known.average_seconds or MIN_FIRST_FAILURE_SECONDS)
        new = 1 - math.exp((known.measured_at - now) / self._decay_seconds)
        # Weight the first few samples equally, or the first sample would dominate the average for too long.
        known.average_seconds += (seconds - known.average_seconds) * max(new, 1 / known.answer_count)
        known.peak_seconds = max(seconds, known.peak_seconds + (seconds - known.peak_seconds) * new)
        known.measured_at = now

    def look(self, listed: Collection[Instance]) -> None:
        """Stop tracking instances that have left the list, as soon as their in-flight requests finish."""
        keys = {instance.key for instance in listed}
        for key, known in list(self._stats.items()):
            known.is_removed = key not in keys
            if known.is_removed and not known.in_flight:
                del self._stats[key]
        if self.outliers is not None:
            self.outliers.look(listed, self.clock())

    def in_flight(self, key: InstanceKey) -> int:
        """Return the number of in-flight requests to an instance."""
        known = self._stats.get(key)
        return 0 if known is None else known.in_flight

    def silent(self, key: InstanceKey) -> bool:
        """Return whether an instance appears hung, meaning that it responds to none of its requests.

        The result is always false if outlier ejection is disabled.
        """
        known = self._stats.get(key)
        return (
            known is not None
            and self.outliers is not None
            and self.outliers.rules.failures > 0
            and known.waiting > 0
            and self.clock() - max(known.waiting_since, known.last_answer_at) > _silence_limit(known)
        )

    def response_time(self, key: InstanceKey) -> float:
        """Return an instance's average response time in seconds, or 0 if it is unknown.

        The value decays toward 0 while no responses arrive.
        """
        known = self._stats.get(key)
        return 0.0 if known is None else known.average_seconds * self._compute_decay(known)

    def cost(self, key: InstanceKey, weight: float = 1.0) -> float:
        """Estimate how many seconds a new request would take, given the requests already in flight.

        Args:
            key: Instance key.
            weight: The instance's weight divided by the average weight.
        """
        known = self._stats.get(key)
        if known is None:
            return 0.0
        if not known.in_flight:
            return known.peak_seconds * self._compute_decay(known)
        # Skip the decay while requests are in flight, or a hung instance would appear to get faster.
        return (known.peak_seconds or UNKNOWN_RESPONSE_SECONDS) * (1 + known.in_flight / weight)

    def changed_since(self, changes: int) -> Iterable[InstanceKey] | None:
        """Return the instances whose in-flight count has changed since :attr:`changes` had the given value.

        Returns:
            Instance keys, possibly with duplicates, or ``None`` if the log does not go back far enough.
        """
        if self._recent_changes is None:
            self._recent_changes = collections.deque(maxlen=MAX_REMEMBERED_CHANGES)
        count = self.changes - changes
        if count > len(self._recent_changes):
            return None
        return itertools.islice(reversed(self._recent_changes), count)

    def __len__(self) -> int:
        return len(self._stats)

    def _get_stats(self, key: InstanceKey) -> _InstanceStats:
        known = self._stats.get(key)
        if known is None:
            if len(self._stats) >= MAX_TRACKED_INSTANCES:
                oldest = next((key for key, known in self._stats.items() if not known.in_flight), None)
                if oldest is not None:
                    del self._stats[oldest]
            known = self._stats[key] = _InstanceStats()
        return known

    def _compute_decay(self, stats: _InstanceStats) -> float:
        return math.exp((stats.measured_at - self.clock()) / self._decay_seconds)

    def _end_request(self, key: InstanceKey, *, answered: bool = False) -> bool:
        """Decrement the in-flight count, and return whether the instance is still in the list."""
        known = self._stats.get(key)
        if known is None:
            return False
        if known.in_flight:
            known.in_flight -= 1
            if known.waiting and not answered:
                known.waiting -= 1
                self.waiting -= 1
            self._record_in_flight_change(key)
        if known.is_removed and not known.in_flight:
            del self._stats[key]
        return not known.is_removed

    def _record_in_flight_change(self, key: InstanceKey) -> None:
        self.changes += 1
        if self._recent_changes is not None:
            self._recent_changes.append(key)


class InFlightRequests:
    """In-flight request counts for one instance list, indexed by position and updated incrementally."""

    def __init__(self, feedback: Feedback) -> None:
        self._feedback = feedback
        self._seen_changes = 0
        self._indexes: dict[InstanceKey, int] = {}
        self.counts: list[int] = []
        self.total = 0

    def set_instances(self, instances: Sequence[Instance]) -> None:
        """Switch to a new instance list and recount its requests."""
        self._indexes = {i.key: n for n, i in enumerate(instances)}
        self._recount_requests()

    def update_counts(self) -> Iterable[int]:
        """Update the counts, and return the indexes that may have changed."""
        feedback = self._feedback
        if feedback.changes == self._seen_changes:
            return frozenset()
        keys = feedback.changed_since(self._seen_changes)
        if keys is None:
            self._recount_requests()
            return range(len(self.counts))
        self._seen_changes = feedback.changes
        places = set()
        for key in keys:
            place = self._indexes.get(key)
            if place is not None:
                count = feedback.in_flight(key)
                self.total += count - self.counts[place]
                self.counts[place] = count
                places.add(place)
        return places

    def _recount_requests(self) -> None:
        self._seen_changes = self._feedback.changes
        self.counts = [self._feedback.in_flight(key) for key in self._indexes]
        self.total = sum(self.counts)


def _silence_limit(stats: _InstanceStats) -> float:
    return max(MIN_SILENCE_SECONDS, SILENCE_FACTOR * stats.typical_seconds)

"""Generation of ``lastRefTime``, the timestamp that Nacos clients use to order instance lists.

Clients discard a list whose timestamp is older than the last one they saw, and some also discard a list with
an equal timestamp. The value must therefore increase with every change to a service, even across restarts.

The timestamp is the :class:`~rollbook_registry.replication.core.hybrid_clock.HybridClock` time in
milliseconds, or the previous timestamp plus one if that is greater. Because the clock can be set back before
a restart, an upper bound is written to disk before a timestamp is used (see
:mod:`rollbook_registry.discovery.snapshots.last_ref_time_file`).
"""

from collections.abc import Callable
from typing import Final

import msgspec

from rollbook.model.identifiers import ServiceKey

MAX_AGE_MILLIS: Final = 1000
"""The age above which a timestamp is renewed. Until then, new subscriptions can share encoded lists."""


class _RefTime(msgspec.Struct, frozen=True, gc=False):
    version: int
    at: int


class LastRefTimes:
    """Tracks the ``lastRefTime`` of every service.

    Args:
        clock: Returns the hybrid time in milliseconds.
        floor: The highest timestamp that this registry could have issued before it restarted.
        reserve_time: Persists an upper bound for the given timestamp and returns that bound. Timestamps up to
            the bound can be issued without another write.
    """

    def __init__(
        self,
        clock: Callable[[], int],
        *,
        floor: int = 0,
        reserve_time: Callable[[int], int] = lambda time: time,
    ) -> None:
        self._clock = clock
        self._reserve_time = reserve_time
        self._reserved_until = 0
        self._floor = floor
        """The highest timestamp issued before the restart, or for a service that has since been removed."""
        self._times: dict[ServiceKey, _RefTime] = {}
        self._absent_service_time = floor
        """The highest timestamp issued for a nonexistent service. A new service must start above it."""
        self.highest_time = floor

    def last_ref_time(self, key: ServiceKey, version: int) -> int:
        known = self._times.get(key)
        if known is not None and known.version == version:
            return known.at
        if known is not None:
            at = max(self._clock(), known.at + 1)
        elif version:
            at = max(self._clock(), self._absent_service_time + 1)
        else:
            # Lookups of unknown services are common, so they must not push the timestamp ahead of the clock.
            at = max(self._clock(), self._floor + 1)
            self._absent_service_time = max(self._absent_service_time, at)
        if version:
            self._times[key] = _RefTime(version, at)
        if at > self.highest_time:
            self.highest_time = at
            if at > self._reserved_until:
                self._reserved_until = self._reserve_time(at)
        return at

    def expire_if_old(self, key: ServiceKey) -> bool:
        """Expire an old timestamp, so that the next list has a new one. Return whether it was old.

        A client that has moved from another server can have an outdated list with a newer timestamp.
        """
        known = self._times.get(key)
        if known is None or self._clock() - known.at <= MAX_AGE_MILLIS:
            return False
        self._times[key] = _RefTime(-1, known.at)
        return True

    def forget_ref_time(self, key: ServiceKey) -> None:
        forgotten = self._times.pop(key, None)
        if forgotten is not None:
            self._floor = max(self._floor, forgotten.at)
            self._absent_service_time = max(self._absent_service_time, forgotten.at)

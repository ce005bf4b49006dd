"""Barriers that complete when a set of subscriptions has acknowledged given versions.

A draining sidecar uses a barrier to learn when all callers have seen that its pod is out of service.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping

from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber


class BarrierHold:
    """Stands in for subscribers that were asked to reconnect, and still use the lists that they had."""

    def __init__(self) -> None:
        self._services: set[ServiceKey] = set()
        self._patterns: set[Pattern] = set()

    def add_subscribers(self, subscribers: Iterable[Subscriber]) -> None:
        for subscriber in subscribers:
            self._services.update(subscriber.subscriptions)
            self._patterns.update(subscriber.patterns)

    def covers_service(self, key: ServiceKey) -> bool:
        return key in self._services or any(pattern.matches(key) for pattern in self._patterns)


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class _Barrier[S]:
    waiting: set[S]
    on_acknowledged: Callable[[], None]


class VersionBarriers[S]:
    """The pending barriers, indexed by the subscriptions (of type ``S``) that they are waiting for."""

    def __init__(self) -> None:
        self._versions: dict[S, dict[_Barrier[S], int]] = {}
        """For each subscription, the version that each barrier needs it to acknowledge."""

    def __len__(self) -> int:
        """Return the number of subscriptions that at least one barrier is waiting for."""
        return len(self._versions)

    def add_barrier(
        self, versions: Mapping[S, int], on_acknowledged: Callable[[], None]
    ) -> Callable[[], int]:
        """Call ``on_acknowledged`` once every subscription has acknowledged its version or has ended.

        Returns:
            A function that removes the barrier and returns the number of outstanding acknowledgments.
        """
        barrier = _Barrier(set(versions), on_acknowledged)
        for subscription, version in versions.items():
            self._versions.setdefault(subscription, {})[barrier] = version
        if not versions:
            on_acknowledged()

        def remove() -> int:
            for subscription in barrier.waiting:
                self._remove_version(barrier, subscription)
            return len(barrier.waiting)

        return remove

    def acknowledge_version(self, subscription: S, acked_version: float) -> None:
        barriers = self._versions.get(subscription)
        for barrier, version in list(barriers.items()) if barriers else ():
            if acked_version >= version:
                self._remove_version(barrier, subscription)
                barrier.waiting.discard(subscription)
                if not barrier.waiting:
                    barrier.on_acknowledged()

    def stop_waiting(self, subscription: S) -> None:
        """Stop waiting for a subscription that has ended."""
        self.acknowledge_version(subscription, math.inf)

    def _remove_version(self, barrier: _Barrier[S], subscription: S) -> None:
        barriers = self._versions[subscription]
        del barriers[barrier]
        if not barriers:
            del self._versions[subscription]

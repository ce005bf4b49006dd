"""Tracks the instance lists that Nacos clients should not see yet.

This is the fallback for instances that a new pod cannot restore from the copy of the snapshot (see
`secret_copy`): persistent instances, registrations just before a crash, or everything if there is no copy.

After the registry has lost its data, a service has no instances at first, and a canary can register again
before the stable version does. Sidecars retain the missing instances, but a Nacos client would replace its
list, and then fail its calls or send all of them to the canary.

gRPC pushes therefore wait until the list is complete. A lookup waits briefly and then returns what is known,
because its caller may have no list to keep. Dubbo, for example, exits if a lookup fails at startup.

A stable version that is slow to reconnect cannot be distinguished from one that has failed. Lists are
withheld for the whole initial sync, because a Python provider can take that long to return.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from rollbook.model.traffic_split import find_fallback, find_subset
from rollbook_common.api.rejections import PROBE_SERVICE
from rollbook_registry.runtime.essential_tasks import stop_task

if TYPE_CHECKING:
    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.discovery.initial_sync import InitialSync
    from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
    from rollbook_registry.naming.catalog import Catalog

MAX_LOOKUP_DELAY: Final = 2.5
"""Seconds that a lookup can wait. Most Nacos clients time out after 3 seconds."""

RECONNECT_PERIOD: Final = 8.0
"""Seconds during which lookups wait. A Java client needs up to 5 seconds to reconnect and 3 to register."""

MAX_WITHHELD_LISTS: Final = 10_000
"""Maximum number of services to withhold at a time, because clients can request any number of names."""


class WithheldLists:
    """Owns one task per requested list that is incomplete. The list is released when its task finishes."""

    def __init__(self, catalog: Catalog, subscriptions: Subscriptions, initial_sync: InitialSync) -> None:
        self._catalog = catalog
        self._subscriptions = subscriptions
        self._initial_sync = initial_sync
        self._releases: dict[ServiceKey, asyncio.Task[None]] = {}
        self._deadline: float | None = None
        self._services: set[ServiceKey] | None = None
        self._reconnect_deadline = 0.0

    def start_withholding(self, duration: float, services: set[ServiceKey] | None) -> None:
        self._services = services
        self._deadline = asyncio.get_running_loop().time() + duration

    async def stop_withholding(self) -> None:
        self._deadline = None
        for task in list(self._releases.values()):
            await stop_task(task)

    def withhold(self, key: ServiceKey) -> asyncio.Future[None] | None:
        """Return a future that completes when the list is released, or ``None`` if it can be served now."""
        if self._deadline is None:
            return None
        now = asyncio.get_running_loop().time()
        if now >= self._deadline:
            self._deadline = None
            return None
        # The period starts with the first request, because clients cannot reach a pod until it is ready.
        self._reconnect_deadline = self._reconnect_deadline or now + RECONNECT_PERIOD
        if (
            key not in self._releases
            and len(self._releases) < MAX_WITHHELD_LISTS
            and self._is_incomplete(key)
        ):
            self._releases[key] = asyncio.create_task(
                self._release(key, self._deadline), name="withheld list"
            )
        return self._releases.get(key)

    @property
    def reconnect_time_left(self) -> float:
        return max(0.0, self._reconnect_deadline - asyncio.get_running_loop().time())

    async def delay_lookup(self, key: ServiceKey, max_delay: float = MAX_LOOKUP_DELAY) -> None:
        release = self.withhold(key)
        if release is not None:
            await asyncio.wait([release], timeout=min(max_delay, self.reconnect_time_left))

    async def _release(self, key: ServiceKey, deadline: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while self._is_incomplete(key):
                    changed = asyncio.Event()
                    cancel_watch = self._subscriptions.watch_service(key, changed.set)
                    try:
                        await changed.wait()
                    finally:
                        cancel_watch()
        del self._releases[key]

    def _is_incomplete(self, key: ServiceKey) -> bool:
        """Return whether a service lacks its first instance or, if it has a split, its stable version."""
        if self._services is not None and key not in self._services:
            return False
        if key.name == PROBE_SERVICE or not self._initial_sync.may_still_appear(key):
            return False
        service = self._catalog.get_service(key)
        if service is None or not service.instances:
            return True
        split = self._catalog.durable_records.subscriber_settings(key).balancing.split
        if not split:
            return False
        stable = find_fallback(split, [True] * (len(split) + 1))
        return not any(i.healthy and find_subset(split, i) == stable for i in service.instances.values())

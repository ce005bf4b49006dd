"""An in-memory cache of the instance lists that the sidecar subscribes to.

The first lookup of a service subscribes to it, and events from the registry client then keep it up to date.
Every change creates a new :class:`ListSnapshot`. Lookups, picks, the proxy and the xDS server all read from
this cache.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec import UNSET

from rollbook import events
from rollbook.client import Client
from rollbook.errors import Problem, copy_problem
from rollbook.model.identifiers import ServiceKey
from rollbook.model.proxy_settings import DEFAULT_PROXY_SETTINGS
from rollbook.service_view import ServiceView
from rollbook_sidecar.discovery import other_namespaces
from rollbook_sidecar.discovery.cache_file import SavedList
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot
from rollbook_sidecar.discovery.picker import InstancePicker

MAX_VARIANT_BYTES: Final = 16 * 1024 * 1024
"""Maximum memory for the variants (filtered lists and balancers) of all services. They can be recreated."""


class CachedService:
    """The cache entry for one subscribed service.

    Attributes:
        last_confirmed: the monotonic time at which the list was last known to be current. It is meaningful
            only while the list is stale.
        snapshot: the latest instance list, or ``None`` until the first list arrives.
    """

    def __init__(self, service: ServiceKey, view: ServiceView, picker: InstancePicker) -> None:
        self.service = service
        self.view = view
        self.picker = picker
        self.snapshot: ListSnapshot | None = None
        self.last_confirmed = 0.0
        self.error: Problem | None = None
        self.pinned = False
        self.waiter_count = 0
        self.search: tuple[float, asyncio.Task[list[str]]] | None = None
        """The latest search for this service in other namespaces, and when it began."""
        self._changed = asyncio.Event()

    @property
    def current_snapshot(self) -> ListSnapshot:
        if self.snapshot is None:
            raise RuntimeError("the first instance list has not arrived yet")
        return self.snapshot

    def clear_variants(self) -> None:
        self.picker.clear_balancers()
        if self.snapshot is not None:
            self.snapshot.clear_variants()

    async def wait_for_update(self) -> None:
        await self._changed.wait()

    def wake_waiters(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    @contextlib.contextmanager
    def prevent_eviction(self) -> Iterator[None]:
        self.waiter_count += 1
        try:
            yield
        finally:
            self.waiter_count -= 1


class ServiceCache:
    """Owns the sidecar's subscriptions, and the latest snapshot and the load balancer of each service.

    Snapshots are replaced and never updated in place, so a reader can keep using one while the list changes.
    They remain available during a registry outage. A service gets its first snapshot only when its list is
    known to be meaningful, because an empty list from a registry in initial sync would look like a service
    without instances.

    At ``max_services``, the least recently used service is unsubscribed, unless it is pinned or a request is
    waiting for it. Revisions consist of ``run_id`` and a local counter, so a revision from before a restart
    of the sidecar never matches a new list.
    """

    def __init__(
        self,
        client: Client,
        *,
        run_id: str,
        max_services: int,
        first_list_timeout: float,
        clock: Callable[[], float],
        create_picker: Callable[[], InstancePicker] = InstancePicker,
    ) -> None:
        self._client = client
        self._run_id = run_id
        self._max_services = max_services
        self._first_list_timeout = first_list_timeout
        self._clock = clock
        self._create_picker = create_picker
        self._serial = 0
        self._variant_bytes = 0
        self._services: OrderedDict[ServiceKey, CachedService] = OrderedDict()
        self._unanswered_services: set[ServiceKey] = set()
        self._closed = False
        self._restored_contact_time = 0.0

    def get_cached_service(self, service: ServiceKey) -> CachedService | None:
        cached = self._services.get(service)
        if cached is None or cached.snapshot is None:
            return None
        self._services.move_to_end(service)
        if cached.view.settled and not cached.snapshot.settled:
            # The end of the registry's initial sync produces no event unless instances change, so check for
            # it here.
            self._replace_snapshot(cached)
        return cached

    def open_service(self, service: ServiceKey) -> CachedService:
        """Return a service's entry, subscribing to it if necessary. Its list may not be known yet."""
        cached = self._services.get(service) or self._follow_service(service)
        self._services.move_to_end(service)
        return cached

    async def wait_for_initial_list(self, service: ServiceKey) -> CachedService:
        # While disconnected, only the first lookup of a service waits; later lookups fail immediately. An
        # empty list received during initial sync is ignored, because the service's instances may not have
        # registered again yet.
        cached = self.open_service(service)
        timeout = (
            self._first_list_timeout
            if self._client.connected or service not in self._unanswered_services
            else 0.0
        )
        with cached.prevent_eviction(), contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while cached.snapshot is None and cached.error is None and not self._closed:
                    await cached.wait_for_update()
        if cached.snapshot is not None:
            self._unanswered_services.discard(service)
            return cached
        if cached.error is not None:
            raise copy_problem(cached.error)
        self._unanswered_services.add(service)
        if cached.view.known:
            raise Problem(
                "not_ready", f"the registry is in initial sync and has no instances of {service} yet"
            )
        raise Problem(
            "registry_unreachable",
            f"the instance list of {service} is not available yet: "
            + ("the registry has not responded" if self._client.connected else "no registry is reachable"),
        )

    async def find_elsewhere(self, cached: CachedService) -> list[str]:
        """Return the other namespaces in which a service exists, if it has no instances in its own."""
        if cached.current_snapshot.instances or not self.connected:
            return []
        now = self._clock()
        if cached.search is None or now - cached.search[0] > other_namespaces.SEARCH_INTERVAL:
            cached.search = (
                now,
                asyncio.create_task(other_namespaces.find_namespaces(self._client, cached.service)),
            )
        return await asyncio.shield(cached.search[1])

    async def poll_snapshot(self, cached: CachedService, revision: str, timeout: float) -> ListSnapshot:
        with cached.prevent_eviction(), contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while cached.current_snapshot.revision == revision and not self._closed:
                    await cached.wait_for_update()
        return cached.current_snapshot

    def list_snapshots(self) -> list[ListSnapshot]:
        known = (c.snapshot for c in self._services.values() if c.snapshot is not None)
        return sorted(known, key=lambda snapshot: snapshot.service)

    @property
    def connected(self) -> bool:
        return self._client.connected

    @property
    def connection_error(self) -> str:
        """Why the sidecar is not connected, or an empty string if it is."""
        return "" if self.connected else self._client.last_error or "no response yet"

    @property
    def registry_url(self) -> str:
        return self._client.peer

    @property
    def cache_age(self) -> float:
        """Seconds since the last contact with the registry, even if that was before a restart.

        The age is 0 while connected, and also if there has never been any contact.
        """
        last_contact = self._client.last_heard or self._restored_contact_time
        return 0.0 if self._client.connected or not last_contact else max(0.0, self._clock() - last_contact)

    def list_staleness(self, service: ServiceKey) -> float | None:
        """Return how many seconds a list has been stale, or ``None`` if it is up to date."""
        cached = self._services.get(service)
        if cached is None or cached.view.confirmed:
            return None if self._client.connected else self.cache_age
        return max(0.0, self._clock() - cached.last_confirmed)

    def __len__(self) -> int:
        return len(self._services)

    def pin_services(self, services: Iterable[ServiceKey]) -> None:
        for service in services:
            cached = self._services.get(service) or self._follow_service(service)
            cached.pinned = True

    def handle_client_event(self, event: events.Event) -> None:
        match event:
            case events.ListChanged(service):
                cached = self._services.get(service)
                if cached is not None:
                    cached.error = None
                    if cached.view.known and self._needs_new_snapshot(cached, event):
                        self._replace_snapshot(cached)
            case events.NotListed(service, problem):
                cached = self._services.get(service)
                if cached is not None:
                    cached.error = problem
                    cached.wake_waiters()
            case events.Disconnected():
                for cached in self._services.values():
                    if cached.view.confirmed:
                        cached.last_confirmed = self._client.last_heard

    def refresh_lists(self) -> None:
        for service in self._services:
            self._client.refresh(service)

    def get_save_marker(self) -> object:
        """Return a value that changes whenever the result of :meth:`export_lists` changes."""
        return self._serial, {c.service for c in self._services.values() if not c.view.confirmed}

    def export_lists(self, now: float) -> list[SavedList]:
        clock_start = now - self._clock()
        return [
            SavedList(
                service=cached.service,
                revision=cached.view.revision,
                heard=0.0 if cached.view.confirmed else clock_start + cached.last_confirmed,
                instances=cached.snapshot.instances,
                protect_threshold=cached.snapshot.protect_threshold,
                balancing=cached.snapshot.balancing,
                proxy=UNSET if cached.snapshot.proxy == DEFAULT_PROXY_SETTINGS else cached.snapshot.proxy,
            )
            for cached in self._services.values()
            if cached.snapshot is not None
        ]

    def restore_lists(self, lists: Iterable[SavedList], *, last_contact: float, now: float) -> None:
        # Clamp saved timestamps to the current time, in case the system clock was set back.
        unix_epoch = self._clock() - now
        self._restored_contact_time = unix_epoch + min(last_contact, now)
        for saved in [*lists][-self._max_services :]:
            cached = self._follow_service(saved.service)
            cached.view.restore_from_cache(
                saved.instances,
                saved.revision,
                protect_threshold=saved.protect_threshold,
                balancing=saved.balancing,
                proxy=DEFAULT_PROXY_SETTINGS if saved.proxy is UNSET else saved.proxy,
            )
            cached.last_confirmed = unix_epoch + min(saved.heard, now)
            self._replace_snapshot(cached)

    def close(self) -> None:
        self._closed = True
        for cached in self._services.values():
            cached.wake_waiters()

    @staticmethod
    def _needs_new_snapshot(cached: CachedService, event: events.ListChanged) -> bool:
        snapshot = cached.snapshot
        if snapshot is None:
            # An empty list is authoritative only after the registry has finished its initial sync.
            return bool(cached.view.settled or cached.view.instances)
        if event.change:
            return True
        view = cached.view
        return (view.settled, view.protect_threshold, view.balancing, view.proxy) != (
            snapshot.settled,
            snapshot.protect_threshold,
            snapshot.balancing,
            snapshot.proxy,
        )

    def _replace_snapshot(self, cached: CachedService) -> None:
        self._serial += 1
        cached.snapshot = ListSnapshot(cached.view, f"{self._run_id}.{self._serial}", self._reserve_variant)
        cached.wake_waiters()

    def _reserve_variant(self, size: int) -> None:
        # The total includes variants that have since been freed. At worst, the caches are cleared too early.
        if self._variant_bytes > MAX_VARIANT_BYTES:
            self._variant_bytes = 0
            for cached in self._services.values():
                cached.clear_variants()
        self._variant_bytes += size

    def _follow_service(self, service: ServiceKey) -> CachedService:
        if len(self._services) >= self._max_services:
            self._evict_oldest_service()
        cached = CachedService(service, self._client.follow(service).view, self._create_picker())
        self._services[service] = cached
        if cached.view.known and (cached.view.settled or cached.view.instances):
            self._replace_snapshot(cached)
        return cached

    def _evict_oldest_service(self) -> None:
        for service, cached in self._services.items():
            if not cached.pinned and not cached.waiter_count:
                del self._services[service]
                cached.clear_variants()  # the proxy may still refer to the service
                self._unanswered_services.discard(service)
                self._client.unfollow(service)
                return
        raise Problem(
            "limit_reached",
            f"the sidecar has reached its limit of {self._max_services} services, and all of them are in use",
            accepted="fewer services in use at the same time, or a higher --max-services",
        )

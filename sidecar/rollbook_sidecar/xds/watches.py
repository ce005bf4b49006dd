"""Keeps the routing of the requested targets current, and makes drains wait for the xDS clients.

A drain completes when every subscriber has acknowledged the change. The sidecar therefore defers its own
acknowledgment until its xDS clients have accepted or rejected the update. The registry sends no further
update for the service in the meantime, so the wait has a short timeout. After a client times out, the sidecar
stops waiting for it until it has caught up.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Final

import structlog

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.events import Event, ListChanged, NotListed
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook.protocol import Ack
from rollbook_common.net.browser_origin import SERVICE_HOST_SUFFIX
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_sidecar.discovery.cache import CachedService, ServiceCache
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot
from rollbook_sidecar.discovery.service_hosts import parse_service_host
from rollbook_sidecar.xds.core.endpoints import SubsetEndpoints, find_grpc_instances, group_into_subsets
from rollbook_sidecar.xds.core.routing import Routing
from rollbook_sidecar.xds.core.stream import DiscoveryStream

log = structlog.get_logger("rollbook.sidecar")

ACK_TIMEOUT: Final = 2.0
"""Seconds to wait for clients to answer an update. Keep this well below the default drain timeout."""

RETRY_INTERVAL: Final = 5.0
"""Seconds between attempts to subscribe while the cache is full."""


class TargetWatch:
    """The route and endpoints of one target, shared by all streams that subscribe to it.

    Attributes:
        routing: The route and the endpoints, or ``None`` while the instances are unknown. In that state, no
            endpoints are sent, because an empty list would erase the endpoints that a client received before
            the sidecar restarted.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.service: ServiceKey | None = None
        self.cached: CachedService | None = None
        self.routing: Routing | None = None
        self.skipped: dict[InstanceKey, str] = {}
        self.streams: set[DiscoveryStream] = set()
        self.cleanup = contextlib.ExitStack()
        self.retry_timer: asyncio.TimerHandle | None = None


class TargetWatches:
    """All watched targets. Several targets can name the same service."""

    def __init__(
        self,
        *,
        client: Client,
        cache: ServiceCache,
        default_namespace: str,
        default_balancing: Balancing,
        detect_zone: Callable[[], str | None],
    ) -> None:
        self.by_name: dict[str, TargetWatch] = {}
        self.update_count = self.rejection_count = self.timeout_count = 0
        self._default_namespace = default_namespace
        self._default_balancing = default_balancing
        self._cache = cache
        self._detect_zone = detect_zone
        self._send_ack = client._send_ack  # noqa: SLF001  # not part of the SDK's public API
        self._by_service: dict[ServiceKey | None, set[TargetWatch]] = {}
        self._awaiting_zone: set[TargetWatch] = set()
        self._deferred: dict[ServiceKey, tuple[Ack, asyncio.TimerHandle]] = {}
        self._throttle = LogThrottle(time.monotonic)
        self._loop = asyncio.get_running_loop()

    def warn(self, event: str, **fields: str | int) -> None:
        if self._throttle.should_log((event, fields.get("target"))):
            log.warning(event, **fields)

    def add_stream(self, name: str, stream: DiscoveryStream) -> None:
        watch = self.by_name.get(name)
        if watch is None:
            watch = self.by_name[name] = TargetWatch(name)
            host = name if name.lower().endswith(SERVICE_HOST_SUFFIX) else name + SERVICE_HOST_SUFFIX
            try:
                watch.service = parse_service_host(host, self._default_namespace)
            except Problem as problem:
                self._fail_calls(watch, problem)
            else:
                self._subscribe(watch, watch.service)
            self._by_service.setdefault(watch.service, set()).add(watch)
        watch.streams.add(stream)

    def remove_stream(self, name: str, stream: DiscoveryStream) -> None:
        watch = self.by_name[name]
        watch.streams.remove(stream)
        self.release_ack(watch.service)
        if not watch.streams:
            watch.cleanup.close()
            if watch.retry_timer is not None:
                watch.retry_timer.cancel()
            del self.by_name[name]
            self._awaiting_zone.discard(watch)
            self._by_service[watch.service].remove(watch)
            if not self._by_service[watch.service]:
                del self._by_service[watch.service]

    def _subscribe(self, watch: TargetWatch, service: ServiceKey) -> None:
        try:
            watch.cached = self._cache.open_service(service)
        except Problem as problem:
            self._fail_calls(watch, problem)
            watch.retry_timer = self._loop.call_later(RETRY_INTERVAL, self._subscribe, watch, service)
        else:
            watch.cleanup.enter_context(watch.cached.prevent_eviction())
            self._refresh(watch)

    def handle_client_event(self, event: Event) -> None:
        if isinstance(event, ListChanged | NotListed):
            affected = set(self._by_service.get(event.service, ()))
            if self._awaiting_zone and self._detect_zone() is not None:
                affected |= self._awaiting_zone
                self._awaiting_zone.clear()
            for watch in affected:
                self._refresh(watch)

    def _refresh(self, watch: TargetWatch) -> None:
        cached = watch.cached
        if cached is not None and cached.snapshot is not None:
            self._publish(watch, self._compute_subsets(watch, cached.snapshot))
        elif cached is not None and cached.error is not None:
            self._fail_calls(watch, cached.error)

    def _compute_subsets(self, watch: TargetWatch, snapshot: ListSnapshot) -> list[SubsetEndpoints]:
        instances, skipped = find_grpc_instances(snapshot.instances)
        if new := skipped.keys() - watch.skipped.keys():
            key = min(new)
            self.warn(
                "xds_instances_skipped", target=watch.name, count=len(skipped), first=key, reason=skipped[key]
            )
        watch.skipped = skipped
        prefer_zone = snapshot.balancing.over(self._default_balancing).prefer_zone or 0.0
        zone = self._detect_zone() if prefer_zone else ""
        if zone is None:
            self._awaiting_zone.add(watch)
        found = group_into_subsets(
            instances,
            protect_threshold=snapshot.protect_threshold,
            zone=zone or "",
            prefer_zone=prefer_zone,
            split=snapshot.balancing.split or (),
            skipped=[i for i in snapshot.instances if i.key in skipped],
        )
        if not found:
            reason = f"{snapshot.service} has no eligible instance ({len(snapshot.instances)} registered)"
            self.warn("xds_no_endpoints", target=watch.name, reason=reason)
        return found

    def _fail_calls(self, watch: TargetWatch, problem: Problem) -> None:
        # An empty list makes calls fail immediately, whereas a missing resource delays them for 15 seconds.
        self.warn("xds_target_failed", target=watch.name[:200], code=problem.code, reason=problem.detail)
        self._publish(watch, [])

    def _publish(self, watch: TargetWatch, subsets: list[SubsetEndpoints]) -> None:
        old, watch.routing = watch.routing, Routing(watch.name, subsets)
        for stream in watch.streams:
            stream.push_changes(watch.name, old, watch.routing)

    def defer_ack(self, ack: Ack) -> bool:
        service = ack.service_key
        if service not in self._by_service:
            return False
        if service in self._deferred:
            timer = self._deferred[service][1]
        else:
            timer = self._loop.call_later(ACK_TIMEOUT, self._stop_waiting, service)
        self._deferred[service] = ack, timer
        # The change reaches the cache only after this call returns. Check again then, because a change that
        # leaves the endpoints as they are sends no update for clients to answer.
        self._loop.call_soon(self.release_ack, service)
        return True

    def release_ack(self, service: ServiceKey | None) -> None:
        """Send the deferred acknowledgment for a service, unless a client has yet to answer."""
        if service in self._deferred and not self._find_awaited_streams(service):
            ack, timer = self._deferred.pop(service)
            timer.cancel()
            self._send_ack(ack)

    def _find_awaited_streams(self, service: ServiceKey) -> list[DiscoveryStream]:
        watches = self._by_service.get(service, ())
        return [s for w in watches for s in w.streams if s.is_updating(w.name) and not s.is_stalled]

    def _stop_waiting(self, service: ServiceKey) -> None:
        for stream in self._find_awaited_streams(service):
            stream.is_stalled = True
            self.timeout_count += 1
            self.warn("xds_ack_timeout", service=str(service), then="drains do not wait for this client")
        for deferred in list(self._deferred):
            self.release_ack(deferred)

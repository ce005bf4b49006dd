"""Keeps the EndpointSlices of annotated Services in sync with the registry.

The controller is level-triggered. A change to a Service, to one of its slices, or to its instances starts a
task for that Service, which compares the slices with the instances until nothing is left to do. A Service
whose writes fail therefore delays no other Service.

The watch is the only source of the cached slices. After writing, a task waits until the watch has reported
its writes, because a plan based on the older state would create the same slices again. Updates and deletions
are conditional on the resource version, which protects a slice that another controller has taken over.

Nothing is written until both the slices and the Services have been listed. The slices are listed first,
because they record each Service's last valid source. Only complete instance lists are used: while the
registry is unreachable or in its initial sync, the controller keeps the last complete list or leaves the
slices alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import secrets
import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import structlog

from rollbook import events
from rollbook.backoff import compute_backoff
from rollbook_common.kubernetes.kubernetes_api import WATCH_READ_TIMEOUT, KubeError
from rollbook_operator import retry
from rollbook_operator.core.resource_kinds import ResourceName, resource_name
from rollbook_operator.endpoint_slices.core import planner
from rollbook_operator.endpoint_slices.core.endpoints import EndpointBuilder
from rollbook_operator.endpoint_slices.core.service_annotations import (
    ExposedService,
    RejectedService,
    parse_service,
)
from rollbook_operator.endpoint_slices.watch import StateWatch
from rollbook_operator.kube_clients.event_recorder import ObjectReference

if TYPE_CHECKING:
    from rollbook.client import Client
    from rollbook.model import Instance
    from rollbook.model.identifiers import ServiceKey
    from rollbook.subscription import Subscription
    from rollbook_common.kubernetes.kubernetes_api import KubeApi
    from rollbook_operator.endpoint_slices.core.planner import Json, SliceWrite
    from rollbook_operator.kube_clients.event_recorder import EventRecorder
    from rollbook_operator.metrics import OperatorMetrics
    from rollbook_operator.settings import OperatorSettings

log = structlog.get_logger("rollbook.operator")

DISCOVERY_PATH: Final = "/apis/discovery.k8s.io/v1"

MIN_PAUSE: Final = 0.05
MAX_PAUSE: Final = 1.0
"""Range of the pause between updates of a Service, in seconds. The pause doubles while a burst lasts."""

MAX_CONCURRENT_WRITES: Final = 8

MAX_WARNINGS: Final = 5
WARNING_WINDOW: Final = 300.0
"""An unchanged Service receives at most ``MAX_WARNINGS`` Events per ``WARNING_WINDOW`` seconds."""

REPEAT_AFTER: Final = 1800.0
"""Seconds after which a lasting problem is reported again, because Events expire after an hour."""

_REJECTIONS: Final = {HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY}


@dataclasses.dataclass(slots=True)
class _TrackedService:
    parsed: ExposedService | RejectedService
    skipped: int = 0
    warnings: dict[str, tuple[str, float]] = dataclasses.field(default_factory=dict)
    warned_at: tuple[float, ...] = ()


@dataclasses.dataclass(slots=True)
class _Source:
    """A registry service, the Services that expose it, and its last complete instance list."""

    subscription: Subscription
    users: set[ResourceName] = dataclasses.field(default_factory=set)
    settled_list: tuple[tuple[Instance, ...], float | None] | None = None


class SliceController:
    def __init__(
        self,
        kube: KubeApi,
        client: Client,
        event_recorder: EventRecorder,
        metrics: OperatorMetrics,
        settings: OperatorSettings,
    ) -> None:
        self._kube = kube
        self._client = client
        self._event_recorder = event_recorder
        self._metrics = metrics
        self._settings = settings
        self._rules = settings.namespace_rules
        self._builder = EndpointBuilder(settings.endpoint_slices_networks)
        self._services: dict[ResourceName, _TrackedService] = {}
        self._sources: dict[ServiceKey, _Source] = {}
        self._slices: dict[ResourceName, dict[ResourceName, Json]] = {}  # by Service, then by slice
        self._slice_owners: dict[ResourceName, ResourceName] = {}
        self._unseen_writes: dict[ResourceName, asyncio.Event] = {}
        self._pending_changes: dict[ResourceName, int] = {}
        self._running: set[ResourceName] = set()
        self._due: asyncio.Queue[ResourceName] = asyncio.Queue()
        self._write_slots = asyncio.Semaphore(MAX_CONCURRENT_WRITES)
        client.listen(self._handle_session_event)
        metrics.slice_services.set_function(lambda: sum(len(s.users) for s in self._sources.values()))
        metrics.skipped_instances.set_function(lambda: sum(s.skipped for s in self._services.values()))

    async def reconcile_services(self) -> None:
        services = StateWatch(
            self._kube,
            "/api/v1/services",
            self._metrics,
            kind="Service",
            known=self._services,
            observe=self._observe_service,
        )
        slices = StateWatch(
            self._kube,
            f"{DISCOVERY_PATH}/endpointslices",
            self._metrics,
            kind="EndpointSlice",
            known=self._slice_owners,
            observe=self._observe_slice,
            selector=f"{planner.MANAGED_BY_LABEL}={planner.MANAGER}",
        )
        async with asyncio.TaskGroup() as tasks:
            # Wait for both initial lists. A plan based on part of them would delete or duplicate slices.
            # The slices come first, because they record the last valid source of each Service.
            for watch in (slices, services):
                tasks.create_task(watch.follow_changes())
                await watch.listed.wait()
            tasks.create_task(self._resync_periodically())
            while True:
                tasks.create_task(self._sync_until_idle(await self._due.get()))

    async def _resync_periodically(self) -> None:
        """Sync all Services, to record Events that were rate-limited or are due to be repeated."""
        while True:
            await asyncio.sleep(self._settings.reconcile_interval)
            for name in self._services:
                self._request_sync(name)

    def _request_sync(self, name: ResourceName, changes: int = 0) -> None:
        self._pending_changes[name] = self._pending_changes.get(name, 0) + changes
        if name not in self._running:
            self._running.add(name)
            self._due.put_nowait(name)

    def _handle_session_event(self, event: events.Event) -> None:
        if isinstance(event, events.ListChanged | events.NotListed) and event.service in self._sources:
            changes = (
                len(event.change.put) + len(event.change.drop) if isinstance(event, events.ListChanged) else 0
            )
            for name in self._sources[event.service].users:
                self._request_sync(name, changes)

    def _observe_service(self, name: ResourceName, item: Json | None) -> None:
        old, new = self._services[name].parsed if name in self._services else None, None
        if item:
            uid, allowed = item["metadata"]["uid"], self._settings.endpoint_slices_namespaces
            if isinstance(old, ExposedService) and old.uid == uid:
                last_path = old.source_path
            else:
                last_path = planner.find_source_path(self._slices.get(name, {}).values(), uid)
            new = parse_service(item, rules=self._rules, allowed_namespaces=allowed, last_path=last_path)
        if new == old:
            return
        if new is None:
            del self._services[name]
        else:
            self._services[name] = _TrackedService(new)
        if isinstance(old, ExposedService):
            self._sources[old.source].users.remove(name)
        if isinstance(new, ExposedService):
            if new.source not in self._sources:
                self._sources[new.source] = _Source(self._client.follow(new.source))
            self._sources[new.source].users.add(name)
        if isinstance(old, ExposedService) and not self._sources[old.source].users:
            del self._sources[old.source]
            self._client.unfollow(old.source)
        self._request_sync(name)

    def _observe_slice(self, name: ResourceName, item: Json | None) -> None:
        if name in self._unseen_writes:
            self._unseen_writes[name].set()
        if owner := self._slice_owners.pop(name, None):
            del self._slices[owner][name]
            if not self._slices[owner]:
                del self._slices[owner]
            self._request_sync(owner)
        if item and (owner := planner.find_service_name(item)):
            self._slice_owners[name] = owner
            self._slices.setdefault(owner, {})[name] = {**item, "endpoints": item.get("endpoints") or []}
            self._request_sync(owner)

    async def _sync_until_idle(self, name: ResourceName) -> None:
        bursts, failures = -1, 0
        while name in self._pending_changes:
            bursts = bursts + 1 if self._pending_changes.pop(name) > 1 else 0
            if await self._apply_writes(name, self._plan_writes(name)):
                failures = 0
            else:
                self._request_sync(name)
                await retry.wait_before_retry(failures)
                failures += 1
            await asyncio.sleep(compute_backoff(bursts, MIN_PAUSE, MAX_PAUSE))
        self._running.remove(name)

    def _plan_writes(self, name: ResourceName) -> list[SliceWrite]:
        existing, tracked = self._slices.get(name, {}).values(), self._services.get(name)
        if tracked and isinstance(tracked.parsed, RejectedService):
            self._record_warning(name, tracked.parsed.reason, tracked.parsed.note)
        if not (tracked and isinstance(service := tracked.parsed, ExposedService)):
            return [planner.SliceWrite("delete", item) for item in existing]
        if service.warning:
            self._record_warning(name, "BadAnnotation", service.warning)
        source = self._sources[service.source]
        view, problem = source.subscription.view, source.subscription.problem
        if problem is not None:
            self._record_warning(
                name, "SubscriptionFailed", f"cannot subscribe to {service.source}: {problem.detail}"
            )
        if view.settled and view.confirmed:
            source.settled_list = view.instances, view.protect_threshold
        if source.settled_list is None:
            return []
        desired = self._builder.build_endpoints(service, *source.settled_list)
        tracked.skipped = sum(map(len, desired.skipped.values()))
        if desired.skipped:
            self._record_warning(name, "InstancesSkipped", desired.describe_skipped())
        return planner.plan_writes(
            name, service, groups=desired.groups, existing=existing, make_suffix=lambda: secrets.token_hex(4)
        )

    async def _apply_writes(self, name: ResourceName, writes: list[SliceWrite]) -> bool:
        """Send the writes and wait for the watch to report them. Return whether all of them succeeded."""
        seen = {resource_name(write.body): asyncio.Event() for write in writes}
        self._unseen_writes.update(seen)
        written, is_complete = [], True
        for write in writes:
            try:
                if await self._send_write(write):
                    written.append(seen[resource_name(write.body)])
            except retry.API_ERRORS as error:
                is_complete, detail = False, str(error) or repr(error)
                self._metrics.retries.labels("endpointslice").inc()
                status = error.status if isinstance(error, KubeError) else None
                if status in {HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND}:
                    continue  # someone else changed the slice, and the watch is about to report it
                log.warning("endpoint_slice_not_written", service=str(name), error=detail)
                # Mask the random slice name, or every retry would be reported as a different problem.
                detail = detail.replace(write.body["metadata"]["name"], f"{name.name}-*")
                self._record_warning(name, "SliceWriteFailed", f"cannot {write.operation} a slice: {detail}")
                if status not in _REJECTIONS:
                    break  # the API server is unavailable or overloaded
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WATCH_READ_TIMEOUT):
                for event in written:
                    await event.wait()
        for slice_name in seen:
            self._unseen_writes.pop(slice_name, None)
        return is_complete

    async def _send_write(self, write: SliceWrite) -> bool:
        """Send a write, and return whether it changed anything."""
        metadata = write.body["metadata"]
        path = f"{DISCOVERY_PATH}/namespaces/{metadata['namespace']}/endpointslices"
        version = metadata.get("resourceVersion")
        # The resource version protects a slice that another controller has taken over in the meantime.
        method, path, body = {
            "create": ("POST", path, write.body),
            "update": ("PUT", f"{path}/{metadata['name']}", write.body),
            "delete": (
                "DELETE",
                f"{path}/{metadata['name']}",
                {"preconditions": {"resourceVersion": version}},
            ),
        }[write.operation]
        async with self._write_slots:
            response = await self._kube.request(method, path, body=body)
        self._metrics.slice_writes.labels(write.operation).inc()
        return method != "PUT" or response["metadata"]["resourceVersion"] != version

    def _record_warning(self, name: ResourceName, reason: str, note: str) -> None:
        tracked, now = self._services.get(name), time.monotonic()
        if tracked is None:
            return
        last_note, last_at = tracked.warnings.get(reason, ("", 0.0))
        recent = tuple(at for at in tracked.warned_at if now - at < WARNING_WINDOW)
        if len(recent) < MAX_WARNINGS and (note != last_note or now - last_at >= REPEAT_AFTER):
            tracked.warnings[reason], tracked.warned_at = (note, now), (*recent, now)
            regarding = ObjectReference("v1", "Service", *name, tracked.parsed.uid)
            self._event_recorder.record_event(regarding, reason=reason, note=note, is_warning=True)

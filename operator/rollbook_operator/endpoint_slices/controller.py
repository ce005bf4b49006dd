"""Keeps the EndpointSlices of annotated Services in sync with the registry.

Nothing is written until the slices, the Services, and the pods have been listed. While the registry is
unreachable or in its initial sync, its list is outdated or incomplete. The controller then corrects the list
with what the operator knows about pods, and removes no other endpoint merely because it is missing.
"""

import asyncio
import contextlib
import dataclasses
import math
import secrets
import time
from collections.abc import Callable, Collection
from http import HTTPStatus
from typing import Final

import structlog

from rollbook import events
from rollbook.backoff import compute_backoff
from rollbook.client import Client
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import ServiceSettings
from rollbook_common.kubernetes.kubernetes_api import WATCH_READ_TIMEOUT, KubeApi, KubeError
from rollbook_operator import retry
from rollbook_operator.core.resource_kinds import ResourceName, resource_name
from rollbook_operator.endpoint_slices.core import leftovers, planner, transitions
from rollbook_operator.endpoint_slices.core.endpoints import DesiredEndpoints, EndpointBuilder
from rollbook_operator.endpoint_slices.core.planner import Json, PublishedEndpoint, SliceWrite
from rollbook_operator.endpoint_slices.core.pod_index import PodIndex
from rollbook_operator.endpoint_slices.core.service_annotations import (
    ExposedService,
    RejectedService,
    parse_service,
)
from rollbook_operator.endpoint_slices.watch import StateWatch
from rollbook_operator.kube_clients.event_recorder import EventRecorder, ObjectReference
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.controller import RegistryChanges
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
    """A Service that asks for endpoints.

    Attributes:
        inherited: The endpoints that existed at the first sync and that the registry has not confirmed yet.
        pod_hosts: The addresses and ports that have belonged to pods since the last complete list.
    """

    parsed: ExposedService | RejectedService
    inherited: list[PublishedEndpoint] | None = None
    pod_hosts: set[tuple[str, int]] = dataclasses.field(default_factory=set)
    has_had_instances: bool = False
    may_have_leftovers: bool = True
    leftovers_checked_at: float = -math.inf
    skipped: int = 0
    warnings: dict[str, tuple[str, float]] = dataclasses.field(default_factory=dict)
    warned_at: tuple[float, ...] = ()


class SliceController:
    """Owns the cached Services and slices, and a subscription to each service that they expose.

    The controller is level-triggered. A change to a Service, to one of its slices, or to its instances starts
    a task for that Service, which compares the slices with the instances until nothing is left to do. Each
    Service has at most one task, so its syncs never overlap, and a Service whose writes fail delays no other
    Service.

    The watch is the only source of the cached slices. After writing, a task waits until the watch has
    reported its writes, because a plan based on the older state would create the same slices again. Updates
    and deletions are conditional on the resource version, which protects a slice that another controller has
    taken over.
    """

    def __init__(
        self,
        kube: KubeApi,
        client: Client,
        event_recorder: EventRecorder,
        metrics: OperatorMetrics,
        settings: OperatorSettings,
        *,
        pods_listed: asyncio.Event,
        find_policy: Callable[[ServiceKey], ServiceSettings | None],
    ) -> None:
        self._pods_listed = pods_listed
        self._find_policy = find_policy
        self._kube = kube
        self._client = client
        self._event_recorder = event_recorder
        self._metrics = metrics
        self._settings = settings
        self._rules = settings.namespace_rules
        self._builder = EndpointBuilder(settings.endpoint_slices_networks)
        self._services: dict[ResourceName, _TrackedService] = {}
        self._sources: dict[ServiceKey, set[ResourceName]] = {}  # the Services that expose each source
        self._pods = PodIndex(self._rules)
        self._is_unreachable = False
        self._slices: dict[ResourceName, dict[ResourceName, Json]] = {}  # by Service, then by slice
        self._slice_owners: dict[ResourceName, ResourceName] = {}
        self._unseen_writes: dict[ResourceName, asyncio.Event] = {}
        self._pending_changes: dict[ResourceName, int] = {}
        self._running: set[ResourceName] = set()
        self._due: asyncio.Queue[ResourceName] = asyncio.Queue()
        self._write_slots = asyncio.Semaphore(MAX_CONCURRENT_WRITES)
        client.listen(self._handle_session_event)
        metrics.slice_services.set_function(lambda: sum(map(len, self._sources.values())))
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
            await self._pods_listed.wait()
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
            for name in self._sources[event.service]:
                self._request_sync(name, changes)
        elif isinstance(event, events.Connected):
            self._is_unreachable = False
        elif isinstance(event, events.Disconnected | events.Unreachable):
            self.mark_unreachable()

    def mark_unreachable(self) -> None:
        """Update the slices from the pods alone until the session connects."""
        if not self._is_unreachable:
            self._is_unreachable = True
            for name in self._services:
                self._request_sync(name)

    def handle_pod_changes(self, changes: RegistryChanges) -> None:
        for source in self._pods.apply_changes(
            put=changes.put, drop=changes.drop, terminating=changes.close, gone=[p.uid for p in changes.fence]
        ):
            for name in self._sources.get(source, ()):
                self._request_sync(name)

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
            self._sources[old.source].remove(name)
        if isinstance(new, ExposedService):
            self._client.follow(new.source)
            self._sources.setdefault(new.source, set()).add(name)
        if isinstance(old, ExposedService) and not self._sources[old.source]:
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
                await self._report_leftovers(name)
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
        desired = self._build_endpoints(name, tracked, service, existing)
        if desired is None:
            return []
        tracked.skipped = sum(map(len, desired.skipped.values()))
        if desired.skipped:
            self._record_warning(name, "InstancesSkipped", desired.describe_skipped())
        if not desired.has_ready:
            terminating = self._pods.find_terminating_addresses(service.source)
            transitions.keep_terminating(
                desired.groups, planner.read_endpoints(existing, service), terminating
            )
        return planner.plan_writes(
            name, service, groups=desired.groups, existing=existing, make_suffix=lambda: secrets.token_hex(4)
        )

    def _build_endpoints(
        self,
        name: ResourceName,
        tracked: _TrackedService,
        service: ExposedService,
        existing: Collection[Json],
    ) -> DesiredEndpoints | None:
        """Return the endpoints for the current instances, or ``None`` if their list is about to arrive."""
        subscription = self._client.follow(service.source)
        view, problem = subscription.view, subscription.problem
        if problem is not None:
            self._record_warning(
                name, "SubscriptionFailed", f"cannot subscribe to {service.source}: {problem.detail}"
            )
        is_cut_off, nodes = self._is_unreachable or problem is not None, self._pods.find_nodes(service.source)
        if not (view.known or is_cut_off):
            return None
        if view.settled and view.confirmed and not is_cut_off:
            # Remember a deleted pod's address while the registry still lists it, in case the connection fails
            # before the removal arrives.
            tracked.pod_hosts = (tracked.pod_hosts & {(i.ip, i.port) for i in view.instances}) | nodes.keys()
            tracked.inherited = []
            desired = self._builder.build_endpoints(
                service, view.instances, view.protect_threshold, nodes, view.balancing.split
            )
            tracked.has_had_instances |= bool(desired.groups or desired.skipped)
            if not tracked.has_had_instances:
                self._record_warning(name, "NoInstances", service.describe_empty_source())
            return desired
        if tracked.inherited is None:
            tracked.inherited = list(planner.read_endpoints(existing, service))
            tracked.pod_hosts.update(*(e.hosts for e in tracked.inherited if "nodeName" in e.endpoint))
        listed = {(i.ip, i.port) for i in view.instances}
        tracked.inherited = [e for e in tracked.inherited if listed.isdisjoint(e.hosts)]
        tracked.pod_hosts.update(nodes)
        instances = self._pods.correct_instances(service.source, view.instances, tracked.pod_hosts)
        threshold, split = view.protect_threshold, view.balancing.split
        policy = self._find_policy(service.source)
        if policy is not None and (view.settings_unknown or not view.known):
            # An operator that was replaced together with the registry has no earlier settings to retain.
            threshold, split = policy.protect_threshold, policy.balancing.split if policy.balancing else None
        desired = self._builder.build_endpoints(service, instances, threshold, nodes, split)
        transitions.keep_inherited(desired.groups, tracked.inherited)
        return desired

    async def _report_leftovers(self, name: ResourceName) -> None:
        """Look for slices that Kubernetes has left behind, once per interval until there are none."""
        tracked, now = self._services.get(name), time.monotonic()
        if not (tracked and tracked.may_have_leftovers and isinstance(tracked.parsed, ExposedService)):
            return
        if now - tracked.leftovers_checked_at < self._settings.reconcile_interval:
            return
        tracked.leftovers_checked_at = now
        path = f"{DISCOVERY_PATH}/namespaces/{name.namespace}/endpointslices"
        try:
            async with self._write_slots:
                query = {"labelSelector": leftovers.make_leftover_selector(name)}
                found = await self._kube.request("GET", path, params=query)
        except retry.API_ERRORS:
            self._metrics.retries.labels("endpointslice").inc()
            return
        slices = [item["metadata"]["name"] for item in found["items"]]
        tracked.may_have_leftovers = bool(slices)
        if slices:
            self._record_warning(name, "LeftoverSlices", leftovers.describe_leftovers(name, slices))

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

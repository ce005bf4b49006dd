"""Combines kopf's events with complete lists, to keep the resource controller's cache accurate.

kopf reports neither the end of a list nor the deletions that a watch has missed, but the controller may
delete records only when it knows all resources of a kind. Each kind is therefore also listed at startup,
after each gap in kopf's watch, and periodically. Resource versions determine whether a list or an event is
newer.

The CRDs are optional and can be installed or removed while the operator is running. A missing or forbidden
kind is a state to report to the controller, and the tracker keeps polling for that kind.
"""

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final, NamedTuple

from rollbook_common.kubernetes.kubernetes_api import WATCH_TIMEOUT, KubeApi, KubeError
from rollbook_common.program.waiting import wait_for_event
from rollbook_operator import retry
from rollbook_operator.core.resource_kinds import (
    API_PATH,
    CustomResource,
    ResourceKind,
    ResourceName,
    resource_name,
)
from rollbook_operator.custom_resources.controller import ResourceController
from rollbook_operator.kube_clients.object_watch import report_watch_error, strip_metadata
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.controller import is_older_version, resource_version

MISSING_KIND_DELAY: Final = 10.0
"""Seconds between retries when a kind's CRD is not installed or RBAC denies access to it."""


class _Change(NamedTuple):
    version: str
    resource: CustomResource | None
    """The new state, or ``None`` if the resource was deleted."""


class ResourceTracker:
    """Tracks one kind of custom resource, and lists it at least every ``interval`` seconds."""

    def __init__(
        self,
        kind: ResourceKind,
        kube: KubeApi,
        controller: ResourceController,
        metrics: OperatorMetrics,
        *,
        interval: float,
    ) -> None:
        self._kind = kind
        self._kube = kube
        self._controller = controller
        self._metrics = metrics
        self._interval = min(max(1.0, interval), WATCH_TIMEOUT)
        self._list_requested = asyncio.Event()
        self._list_version = ""
        self._changes: dict[ResourceName, _Change] = {}
        """The latest event for each resource since the last list request was sent."""

    def handle_event(self, item: CustomResource, *, is_deleted: bool) -> None:
        name, version = resource_name(item), resource_version(item["metadata"])
        # kopf queues events by UID, so those of a recreated resource can overtake those of its predecessor.
        latest = self._changes[name].version if name in self._changes else ""
        if is_older_version(version, latest) or is_older_version(version, self._list_version):
            return
        if is_deleted:
            self._changes[name] = _Change(version, None)
            self._controller.remove_resource(self._kind, item)
        else:
            resource = strip_metadata(item)
            self._changes[name] = _Change(version, resource)
            self._controller.observe_resource(self._kind, resource)

    def handle_gap(self) -> None:
        self._list_requested.set()

    async def report_error(self, error: Exception, failures: int) -> float:
        """Report a failed list or watch request, and return the seconds to wait before the next attempt."""
        status = error.status if isinstance(error, KubeError) else None
        if status not in {HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN}:
            report_watch_error(error, failures, self._metrics, kind=self._kind.manifest_kind)
            return retry.retry_delay(failures)
        # The API server checks RBAC first, so it can return 403 for a kind that is not installed. Use API
        # discovery to tell the two cases apart.
        if status == HTTPStatus.NOT_FOUND or not await self._is_kind_served():
            self._controller.mark_kind_missing(self._kind)
        else:
            self._controller.mark_kind_forbidden(self._kind, str(error))
        return MISSING_KIND_DELAY

    async def list_periodically(self, on_listed: Callable[[ResourceKind], Awaitable[None]]) -> None:
        failures = 0
        while True:
            self._list_requested.clear()
            try:
                await self._list_resources()
            except (*retry.API_ERRORS, KeyError) as error:
                delay = await self.report_error(error, failures)
                failures += 1
            else:
                delay, failures = self._interval, 0
                await on_listed(self._kind)
            await wait_for_event(self._list_requested, delay)

    async def _list_resources(self) -> None:
        self._changes.clear()
        found: dict[ResourceName, CustomResource] = {}
        version = ""
        async for page in self._kube.list_pages(f"{API_PATH}/{self._kind.value}"):
            version = version or page["metadata"]["resourceVersion"]
            found.update({resource_name(item): strip_metadata(item) for item in page["items"]})
        for name, change in self._changes.items():
            if is_older_version(change.version, version):
                continue
            if change.resource is None:
                found.pop(name, None)
            else:
                found[name] = change.resource
        self._list_version = version
        self._controller.replace_resources(self._kind, found)

    async def _is_kind_served(self) -> bool:
        try:
            served = await self._kube.get(API_PATH)
            return any(one["name"] == self._kind.value for one in served["resources"])
        except retry.API_ERRORS as error:
            return not (isinstance(error, KubeError) and error.status == HTTPStatus.NOT_FOUND)

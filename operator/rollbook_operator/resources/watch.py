"""Watches the custom resources and passes changes to the resource controller.

The CRDs are optional and can be installed or removed while the operator is running. A watch therefore treats
a missing or forbidden kind as a state to report to the controller, and it keeps polling for that kind.
"""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator import retry
from rollbook_operator.cluster.object_watch import ObjectWatch, strip_metadata
from rollbook_operator.core.resource_kinds import API_PATH, ResourceKind, ResourceName, resource_name

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_common.kubernetes.kubernetes_api import KubeApi
    from rollbook_operator.metrics import OperatorMetrics
    from rollbook_operator.resources.controller import ResourceController

MISSING_KIND_DELAY: Final = 10.0
"""Seconds between retries when a kind's CRD is not installed or RBAC denies access to it."""


class ResourceWatch(ObjectWatch):
    """Watches one kind of custom resource, and relists it at least every ``interval`` seconds."""

    def __init__(
        self,
        kind: ResourceKind,
        kube: KubeApi,
        controller: ResourceController,
        metrics: OperatorMetrics,
        *,
        interval: float,
    ) -> None:
        path, timeout = f"{API_PATH}/{kind.value}", max(1, round(interval))
        super().__init__(kube, path, metrics, kind=kind.manifest_kind, relist=True, timeout=timeout)
        self.kind = kind
        self._controller = controller
        self._listed: dict[ResourceName, dict[str, Any]] = {}

    def handle_page(self, items: Iterable[dict[str, Any]]) -> None:
        self._listed.update({resource_name(item): strip_metadata(item) for item in items})

    def handle_list_end(self) -> None:
        listed, self._listed = self._listed, {}
        self._controller.replace_resources(self.kind, listed)

    def handle_event(self, change: str, item: dict[str, Any]) -> None:
        if change == "DELETED":
            self._controller.remove_resource(self.kind, item)
        else:
            self._controller.observe_resource(self.kind, strip_metadata(item))

    async def handle_error(self, error: Exception, failures: int) -> None:
        self._listed = {}
        status = error.status if isinstance(error, KubeError) else None
        if status in {HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN}:
            # The API server checks RBAC first, so it can return 403 for a kind that is not installed. Use API
            # discovery to tell the two cases apart.
            if status == HTTPStatus.NOT_FOUND or not await self._is_kind_served():
                self._controller.mark_kind_missing(self.kind)
            else:
                self._controller.mark_kind_forbidden(self.kind, str(error))
            await asyncio.sleep(MISSING_KIND_DELAY)
        else:
            await super().handle_error(error, failures)

    async def _is_kind_served(self) -> bool:
        try:
            served = await self._kube.get(API_PATH)
            return any(one["name"] == self.kind.value for one in served["resources"])
        except retry.API_ERRORS as error:
            return not (isinstance(error, KubeError) and error.status == HTTPStatus.NOT_FOUND)

"""A watch that reports each object's current state, and detects missed deletions when it relists."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from typing import Any

from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator.core.resource_kinds import ResourceName, resource_name
from rollbook_operator.kube_clients.object_watch import ObjectWatch
from rollbook_operator.metrics import OperatorMetrics


class StateWatch(ObjectWatch):
    """Calls ``observe`` with each object that changes, or with ``None`` if the object is gone.

    Args:
        known: A live view of the object names that the caller tracks. A name that is missing from a new list
            is reported as deleted.
    """

    def __init__(
        self,
        kube: KubeApi,
        path: str,
        metrics: OperatorMetrics,
        *,
        kind: str,
        known: Collection[ResourceName],
        observe: Callable[[ResourceName, dict[str, Any] | None], None],
        selector: str = "",
    ) -> None:
        super().__init__(kube, path, metrics, kind=kind, labelSelector=selector)
        self._known = known
        self._observe = observe
        self._unlisted: set[ResourceName] = set()
        self.listed = asyncio.Event()

    def list_pages(self) -> AsyncIterator[dict[str, Any]]:
        self._unlisted = set(self._known)
        return super().list_pages()

    def handle_list_end(self) -> None:
        while self._unlisted:
            self._observe(self._unlisted.pop(), None)
        self.listed.set()

    def handle_event(self, change: str, item: dict[str, Any]) -> None:
        item["metadata"].pop("managedFields", None)
        self._unlisted.discard(resource_name(item))
        self._observe(resource_name(item), None if change == "DELETED" else item)

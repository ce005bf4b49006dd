"""Watches pods that lack the managed label, in case they use Rollbook anyway.

The webhook adds the label when a pod is created, so it is missing from pods that bypassed the webhook or were
annotated later. This watch covers most pods in the cluster, so it requests only their metadata.
"""

from collections.abc import Callable, Mapping
from typing import Any

from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator.kube_clients.object_watch import ObjectWatch
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.controller import PodController
from rollbook_operator.pods.pod_and_node_reader import PODS_PATH, UNMANAGED_SELECTOR


class UnmanagedPodWatch(ObjectWatch):
    """Queues a lookup for each pod that may use Rollbook. Calls ``on_gap`` if it may have missed changes."""

    def __init__(
        self,
        kube: KubeApi,
        pod_controller: PodController,
        metrics: OperatorMetrics,
        *,
        on_gap: Callable[[], None],
        on_pod_metadata: Callable[[Mapping[str, Any]], None] = lambda _: None,
    ) -> None:
        super().__init__(kube, PODS_PATH, metrics, metadata_only=True, labelSelector=UNMANAGED_SELECTOR)
        self._pod_controller = pod_controller
        self._on_gap = on_gap
        self._on_pod_metadata = on_pod_metadata

    def handle_event(self, change: str, item: dict[str, Any]) -> None:
        if change != "DELETED":
            self._on_pod_metadata(item["metadata"])
        if self._pod_controller.may_be_rollbook_pod(item["metadata"]):
            self._pod_controller.queue_pod_lookup(item["metadata"])

    async def handle_error(self, error: Exception, failures: int) -> None:
        if not isinstance(error, TimeoutError):
            self._on_gap()  # the API server may have restarted with different data
        await super().handle_error(error, failures)

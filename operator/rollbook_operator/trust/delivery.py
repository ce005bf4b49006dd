"""Copies the trusted CAs into an annotation of each pod that follows them.

A change to a pod makes its kubelet refresh the pod's volumes immediately, so the sidecar sees the new bundle
within seconds. The annotation is written through ``pods/status``, which accepts changes to metadata but
cannot change what a pod runs. The operator never adds CAs from a pod's annotation to the bundle, so one pod
cannot influence what another pod trusts.
"""

import asyncio
import itertools
from collections.abc import Mapping
from typing import Any, Final

import structlog

from rollbook_common.kubernetes.kubernetes_api import ACCEPT_METADATA, MERGE_PATCH, KubeApi
from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, SOURCE_ANNOTATION
from rollbook_operator import retry
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.pod_and_node_reader import PODS_PATH

log = structlog.get_logger("rollbook.operator")

PATCH_WORKERS: Final = 8

RETRY_PAUSE: Final = 1.0
"""Seconds that a worker pauses after a failed retry, which bounds the request rate for any number of pods."""


class BundleDelivery:
    """Patches each pod whose annotation differs from ``bundle``, and keeps state only for those pods."""

    def __init__(self, kube: KubeApi, metrics: OperatorMetrics, *, source: str) -> None:
        self._kube = kube
        self._metrics = metrics
        self._source = source
        self.bundle = ""
        self._changed = asyncio.Event()
        # Serve the latest pod first, so that a pod that is starting does not wait for all the running ones.
        self._queue: asyncio.Queue[tuple[str, int]] = asyncio.LifoQueue()
        self._retries: asyncio.Queue[tuple[str, int]] = asyncio.Queue()
        self._queued_paths: dict[str, str] = {}  # keyed by pod UID

    def set_bundle(self, bundle: str) -> None:
        self.bundle = bundle
        self._changed.set()

    def observe_pod(self, metadata: Mapping[str, Any]) -> None:
        annotations = metadata.get("annotations") or {}
        is_follower = annotations.get(SOURCE_ANNOTATION) == self._source
        if is_follower and self.bundle and annotations.get(BUNDLE_ANNOTATION) != self.bundle:
            path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}/status"
            self._enqueue(metadata["uid"], path, 0)

    async def deliver_bundles(self) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(PATCH_WORKERS):
                group.create_task(self._patch_pods(self._queue))
                group.create_task(self._patch_pods(self._retries))
            while True:
                await self._changed.wait()
                self._changed.clear()
                await self._observe_all_pods()

    def _enqueue(self, uid: str, path: str, failures: int) -> None:
        if uid not in self._queued_paths:
            self._queued_paths[uid] = path
            self._queue.put_nowait((uid, failures))

    async def _observe_all_pods(self) -> None:
        for failures in itertools.count():
            try:
                async for page in self._kube.list_pages(PODS_PATH, metadata_only=True):
                    for pod in page["items"]:
                        self.observe_pod(pod["metadata"])
            except retry.API_ERRORS as error:
                self._report_failure(PODS_PATH, error)
                await retry.wait_before_retry(failures)
            else:
                return

    async def _patch_pods(self, queue: asyncio.Queue[tuple[str, int]]) -> None:
        while True:
            uid, failures = await queue.get()
            path, bundle = self._queued_paths[uid], self.bundle
            # The UID keeps the patch away from a new pod that has the same name.
            body = {"metadata": {"uid": uid, "annotations": {BUNDLE_ANNOTATION: bundle}}}
            try:
                await self._kube.request(
                    "PATCH", path, body=body, content_type=MERGE_PATCH, accept=ACCEPT_METADATA
                )
            except retry.API_ERRORS as error:
                if not retry.is_pod_gone(error):
                    # Retry later instead of here, so that one pod cannot hold up the others.
                    self._report_failure(path, error)
                    loop = asyncio.get_running_loop()
                    loop.call_later(
                        retry.retry_delay(failures), self._retries.put_nowait, (uid, failures + 1)
                    )
                    if queue is self._retries:
                        await asyncio.sleep(RETRY_PAUSE)
                    continue
            del self._queued_paths[uid]
            if bundle != self.bundle:  # it changed while the request was in flight
                self._enqueue(uid, path, 0)

    def _report_failure(self, path: str, error: Exception) -> None:
        log.warning("ca_bundle_not_delivered", path=path, error=str(error) or repr(error))
        self._metrics.retries.labels("ca_bundle").inc()

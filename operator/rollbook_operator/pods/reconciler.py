"""Reconciles all pods with their registered entries, at startup and then periodically.

Watches can miss changes, for example while the operator restarts. The first reconciliation lists complete pod
objects. Later ones normally list only metadata, and fetch just the pods whose resource version has changed. A
registered pod that is missing from the list is looked up by name before it is removed.

An API server that has lost its data reports every pod as gone, so each reconciliation removes only a limited
fraction of the pods. Similarly, a new leader that finds far fewer instances than its predecessor had
registered reconciles several times before it tells the registry that its list is complete. Until then, the
registry keeps the predecessor's instances as unconfirmed.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Final

import structlog

from rollbook_operator import retry
from rollbook_operator.core.service_registrations import ServiceRegistrations
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.controller import PodController
from rollbook_operator.pods.pod_and_node_reader import (
    MANAGED_SELECTOR,
    PODS_PATH,
    UNMANAGED_SELECTOR,
    ClusterReader,
)

log = structlog.get_logger("rollbook.operator")

SECOND_RECONCILE_DELAY: Final = 5.0
"""Seconds until the second reconciliation, which catches changes made while the watches were starting."""

RELIST_DELAY: Final = 1.0
"""Seconds to wait before reconciling after a watch error, because the other watch may be about to fail too.
"""

DIFFERENCE_KINDS: Final = ("missing", "different", "surplus", "vanished", "held_back")

MIN_REMOVALS: Final = 5
"""Number of pods that a reconciliation can always remove, regardless of the configured fraction."""


def max_removals(count: int, share: float) -> int:
    return max(MIN_REMOVALS, int(count * share))


class Reconciler:
    """Lists all pods and queues any that are out of date for the pod controller.

    Args:
        on_initial_sync: Called once, when the operator's list of instances is known to be complete.
    """

    def __init__(
        self,
        cluster: ClusterReader,
        pod_controller: PodController,
        metrics: OperatorMetrics,
        registrations: ServiceRegistrations,
        *,
        interval: float,
        max_removal_share: float,
        previous_entries: int,
        on_initial_sync: Callable[[], None],
        on_complete: Callable[[], None],
    ) -> None:
        self._cluster = cluster
        self._pod_controller = pod_controller
        self._metrics = metrics
        self._registrations = registrations
        self._interval = interval
        self._max_removal_share = max_removal_share
        self._previous_entries = previous_entries
        self._on_initial_sync = on_initial_sync
        self._on_complete = on_complete
        self._initial_sync_done = False
        self._reconcile_requested = asyncio.Event()
        self.listed = asyncio.Event()
        self.completed_at = time.monotonic()

    async def reconcile_periodically(self) -> None:
        failures = 0
        pause = min(SECOND_RECONCILE_DELAY, self._interval)
        while True:
            try:
                await self.reconcile_pods()
            except retry.API_ERRORS as error:
                log.warning("reconcile_failed", attempt=failures, error=str(error) or repr(error))
                self._metrics.retries.labels("list").inc()
                await retry.wait_before_retry(failures)
                failures += 1
            else:
                failures = 0
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause):
                        await self._reconcile_requested.wait()
                        await asyncio.sleep(RELIST_DELAY)
                pause = self._interval

    @property
    def complete(self) -> bool:
        return self.listed.is_set()

    def request_reconcile(self) -> None:
        """Schedule an early reconciliation because a watch may have missed changes."""
        self._reconcile_requested.set()

    async def reconcile_pods(self) -> None:
        """Reconcile all pods, and wait until the controller has processed the differences.

        Raises:
            KubeError: A list could not be read completely.
        """
        started_at, registrations_known = time.monotonic(), self._registrations.is_complete
        self._reconcile_requested.clear()
        controller = self._pod_controller
        refused = controller.begin_reconcile()
        # Take this snapshot first. A pod created during the listing may be absent from the results, and
        # must not be mistaken for a deleted pod.
        before = {uid: (known.namespace, known.name) for uid, known in controller.pods.items()}
        zones_changed = await self._cluster.refresh_zones()
        listed = set()
        selector = {}
        if zones_changed or refused > MIN_REMOVALS or not self.complete:
            async for pod in self._cluster.list_objects(PODS_PATH, labelSelector=MANAGED_SELECTOR):
                listed.add(pod["metadata"]["uid"])
                controller.observe_pod(pod, reconciling=True)
            selector["labelSelector"] = UNMANAGED_SELECTOR
        async for item in self._cluster.list_objects(PODS_PATH, metadata_only=True, **selector):
            metadata = item["metadata"]
            if controller.may_be_rollbook_pod(metadata):
                listed.add(metadata["uid"])
                if not controller.is_evaluated(metadata):
                    controller.queue_pod_lookup(metadata, reconciling=True)
        vanished = [
            {"uid": uid, "namespace": namespace, "name": name}
            for uid, (namespace, name) in before.items()
            if uid not in listed
        ]
        limit = max_removals(len(before), self._max_removal_share)
        for metadata in vanished[:limit]:
            controller.queue_pod_lookup(metadata, reconciling=True)
        await controller.wait_until_idle()
        controller.differences["held_back"] = len(vanished[limit:])
        self._report_differences(started_at)
        self._on_complete()
        self.listed.set()
        if registrations_known and not self._initial_sync_done:
            self._check_initial_sync()

    def _report_differences(self, started_at: float) -> None:
        controller = self._pod_controller
        for kind in DIFFERENCE_KINDS:
            self._metrics.reconcile_diff.labels(kind).set(controller.differences[kind])
        self.completed_at = time.monotonic()
        self._metrics.reconcile_seconds.observe(self.completed_at - started_at)
        self._metrics.last_reconcile.set(time.time())
        found = {kind: count for kind, count in controller.differences.items() if count}
        if found or not self.complete:
            log.info(
                "reconciled",
                pods=len(controller.pods),
                entries=controller.entry_count,
                first=not self.complete,
                **found,
            )

    def _check_initial_sync(self) -> None:
        entries = self._pod_controller.entry_count
        limit = max_removals(self._previous_entries, self._max_removal_share)
        if self._previous_entries - entries > limit:
            log.error(
                "list_not_believed",
                entries=entries,
                before=self._previous_entries,
                effect="many pods disappeared without delete events, so the removal of their instances is "
                "delayed (--max-removal-share)",
                remedy="verify that the Kubernetes API server has not lost data",
            )
            self._previous_entries -= limit
        else:
            self._initial_sync_done = True
            self._on_initial_sync()

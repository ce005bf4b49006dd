"""Sets the ``rollbook.io/registered`` condition on pods that have the corresponding readiness gate.

A rolling update waits for this condition, so an old pod is not terminated until its replacement is
registered. Until the condition is set, the operator uses the readiness of the containers in place of the
pod's, or the pod and the registry would wait for each other. ``core/readiness_gate_rules.py`` decides which
pods have the gate, and when it opens.
"""

import asyncio
import datetime as dt
from typing import Any, Final, NamedTuple

import structlog

from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH, KubeApi
from rollbook_common.kubernetes.pods import REGISTERED_CONDITION
from rollbook_operator import retry
from rollbook_operator.metrics import OperatorMetrics

log = structlog.get_logger("rollbook.operator")

PATCH_WORKERS: Final = 4


class _PendingPod(NamedTuple):
    namespace: str
    name: str
    uid: str
    has_timed_out: bool
    failures: int = 0


class ReadinessGates:
    def __init__(self, kube: KubeApi, metrics: OperatorMetrics) -> None:
        self._kube = kube
        self._metrics = metrics
        self._queue: asyncio.Queue[_PendingPod] = asyncio.Queue()

    def mark_registered(self, *, namespace: str, name: str, uid: str, has_timed_out: bool = False) -> None:
        self._queue.put_nowait(_PendingPod(namespace, name, uid, has_timed_out))

    async def patch_queued_pods(self) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(PATCH_WORKERS):
                group.create_task(self._patch_pods())

    async def _patch_pods(self) -> None:
        while True:
            pod = await self._queue.get()
            if not await self._set_registered_condition(pod):
                # Requeue after a delay instead of retrying here, so that a patch that an admission policy
                # keeps rejecting does not block other pods.
                again = pod._replace(failures=pod.failures + 1)
                delay = retry.retry_delay(pod.failures)
                asyncio.get_running_loop().call_later(delay, self._queue.put_nowait, again)

    async def _set_registered_condition(self, pod: _PendingPod) -> bool:
        """Patch the pod's status. Return ``False`` if the request should be retried."""
        path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}/status"
        body = make_condition_patch(pod.uid, dt.datetime.now(dt.UTC), has_timed_out=pod.has_timed_out)
        try:
            await self._kube.request("PATCH", path, body=body, content_type=STRATEGIC_MERGE_PATCH)
        except retry.API_ERRORS as error:
            if retry.is_pod_gone(error):
                return True
            log.warning("gate_not_opened", pod=f"{pod.namespace}/{pod.name}", error=str(error) or repr(error))
            self._metrics.retries.labels("gate").inc()
            return False
        return True


def make_condition_patch(uid: str, now: dt.datetime, *, has_timed_out: bool) -> dict[str, Any]:
    """Build a ``pods/status`` patch that preserves other conditions and applies only to the given UID."""
    reason, message = "Registered", "the registry has acknowledged all of the pod's instances"
    if has_timed_out:
        reason, message = "TimedOut", "the gate was opened without a confirmed registration"
    return {
        "metadata": {"uid": uid},
        "status": {
            "conditions": [
                {
                    "type": REGISTERED_CONDITION,
                    "status": "True",
                    "reason": reason,
                    "message": message,
                    "lastTransitionTime": now.astimezone(dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
                }
            ]
        },
    }

"""Reports the health of pods, together with the tool that deploys their workload."""

import asyncio
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final

import msgspec
import structlog

from rollbook.protocol import PodHealth
from rollbook_common.api.failures import UNKNOWN_MANAGER
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_operator import retry
from rollbook_operator.core.pod_details import read_pod_health
from rollbook_operator.core.pod_workloads import Manager, find_manager, make_workload_path
from rollbook_operator.pods.pod_and_node_reader import ClusterReader

log = structlog.get_logger("rollbook.operator")

MAX_CONCURRENT_LOOKUPS: Final = 4
LOOKUP_INTERVAL: Final = 30.0
MAX_REVISIONS: Final = 50


class HealthReporter:
    """Remembers each pod's latest report.

    A pod does not show which tool deploys it or which revisions Kubernetes stores, so this class reads the
    workload. It does so only for pods that are starting or failing, and in the background, so that no
    registration waits for it. The pod's report is then sent again. A workload can be paused or taken over
    without any change to its pods, so the lookup is repeated while the workload is failing.
    """

    def __init__(self, cluster: ClusterReader, send: Callable[[dict[str, PodHealth | None]], None]) -> None:
        self._cluster = cluster
        self._send = send
        self._reports: dict[str, PodHealth] = {}
        self._lookups: dict[tuple[str, str], tuple[asyncio.Task[None], set[str]]] = {}
        """The lookup that is in flight for each workload and revision, and the pods that wait for it."""
        self._timer: asyncio.TimerHandle | None = None
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)
        self._throttle = LogThrottle(time.monotonic)

    def describe_pod(self, pod: Mapping[str, Any], default_namespace: str) -> PodHealth:
        uid = pod["metadata"]["uid"]
        previous = self._reports[uid].details if uid in self._reports else None
        health = self._reports[uid] = read_pod_health(pod, default_namespace, previous, time.time())
        if (details := health.details) is None:
            return health
        # Another tool may have taken over since the pod started, so a new problem repeats the lookup.
        if previous and previous.managed_by != UNKNOWN_MANAGER and (previous.problem or not details.problem):
            manager = Manager(previous.managed_by, previous.can_undo, previous.stored_revisions)
            return self._set_manager(uid, manager)
        if not (path := make_workload_path(details.namespace, details.workload)):
            return health
        if details.problem is not None and not health.terminating:
            self._start_lookup((path, details.revision), uid)
        return self._set_manager(uid, Manager(UNKNOWN_MANAGER))

    def forget_pod(self, uid: str) -> None:
        self._reports.pop(uid, None)

    def cancel_lookups(self) -> None:
        for task, _ in self._lookups.values():
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def _start_lookup(self, key: tuple[str, str], uid: str) -> None:
        if key not in self._lookups:
            self._lookups[key] = asyncio.create_task(self._look_up(key)), set()
        self._lookups[key][1].add(uid)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LOOKUP_INTERVAL, self._repeat_lookups)

    def _repeat_lookups(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(LOOKUP_INTERVAL, self._repeat_lookups)
        now = time.time()
        pods = {uid: e.details for uid, e in self._reports.items() if e.details and not e.terminating}
        failing = {
            (e.namespace, e.workload) for e in pods.values() if e.problem and e.problem.is_failure(now)
        }
        for uid, details in pods.items():
            workload = details.namespace, details.workload
            if workload in failing and (path := make_workload_path(*workload)):
                self._start_lookup((path, details.revision), uid)

    async def _look_up(self, key: tuple[str, str]) -> None:
        try:
            async with self._slots:
                workload = await self._cluster.get_workload(key[0])
                manager = find_manager(workload["metadata"])
                revisions = await self._cluster.list_revisions(workload) if manager.can_undo else []
        except retry.API_ERRORS as error:  # The next change to the pod repeats the lookup.
            is_deleted = isinstance(error, KubeError) and error.status == HTTPStatus.NOT_FOUND
            resource = key[0].split("/")[-2]
            if not is_deleted and self._throttle.should_log(resource):
                detail = "cannot read the workload or its revisions, so no undo command will be suggested"
                log.warning("workload_not_read", detail=detail, path=key[0], error=str(error) or repr(error))
            return
        finally:
            _, uids = self._lookups.pop(key)
        manager = manager._replace(stored_revisions=" ".join(revisions[-MAX_REVISIONS:]))
        self._send({uid: self._set_manager(uid, manager) for uid in uids if uid in self._reports})

    def _set_manager(self, uid: str, manager: Manager) -> PodHealth:
        health = self._reports[uid]
        if health.details is not None:
            details = msgspec.structs.replace(health.details, **manager._asdict())
            health = self._reports[uid] = msgspec.structs.replace(health, details=details)
        return health

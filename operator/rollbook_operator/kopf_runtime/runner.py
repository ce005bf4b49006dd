"""Runs kopf on the operator's event loop, with the operator's credentials.

An unexpected error in the pod watch is fatal: the operator exits, and Kubernetes restarts it. The watches of
the custom resources and their CRDs are optional, so their errors are reported and retried.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Final

import aiohttp
import kopf
import structlog
from yarl import URL

from rollbook_common.kubernetes.kubernetes_api import KubeApi, raise_kube_error
from rollbook_operator import retry
from rollbook_operator.core.resource_kinds import API_GROUP, API_VERSION, ResourceKind
from rollbook_operator.kopf_runtime.internals import KopfInternals, WatchListener
from rollbook_operator.kube_clients.object_watch import WATCH_PAUSE
from rollbook_operator.pods.pod_and_node_reader import PODS_PATH

log = structlog.get_logger("rollbook.operator")

KOPF_TIMEOUT: Final = 330.0
"""Seconds without a pod request after which kopf is assumed to have stopped watching.

This must be longer than both a single watch request and the maximum retry delay.
"""

KOPF_STOP_TIMEOUT: Final = 5.0


class KopfStoppedError(Exception):
    """kopf has stopped watching pods."""


class KopfRunner:
    """Runs kopf, and monitors its requests for pods, because kopf can stop watching without raising an error.

    Args:
        resource_listeners: Notified of gaps and errors in the watches of the custom resources.
        crd_retry_interval: Seconds between attempts to watch CRDs, which RBAC may deny permanently.
        on_start: Called after kopf has installed its own SIGINT and SIGTERM handlers, so that the caller can
            replace them.
    """

    def __init__(
        self,
        kube: KubeApi,
        resource_listeners: Mapping[ResourceKind, WatchListener],
        *,
        crd_retry_interval: float,
        on_pod_gap: Callable[[], None],
        on_start: Callable[[], None] = lambda: None,
    ) -> None:
        self._kube = kube
        self._listeners: dict[str, WatchListener] = {
            "customresourcedefinitions": _CrdListener(crd_retry_interval),
            **{kind.value: listener for kind, listener in resource_listeners.items()},
        }
        self._internals = KopfInternals(self._listeners)
        self._on_pod_gap = on_pod_gap
        self._on_start = on_start
        self._has_listed_pods = False
        self._logins = 0
        self._last_login_at = float("-inf")
        self.last_request_at = time.monotonic()

    async def run_handlers(self, memo: object) -> None:
        """Run kopf until canceled. Raise ``KopfStoppedError`` if it stops watching pods."""
        tasks = await self._internals.spawn_tasks(memo)
        self._on_start()
        try:
            while (remaining := self.last_request_at + KOPF_TIMEOUT - time.monotonic()) > 0:
                done, _ = await asyncio.wait(tasks, timeout=remaining, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    ended = done.pop()
                    raise KopfStoppedError(f"kopf task '{ended.get_name()}' exited") from ended.exception()
            raise KopfStoppedError(f"kopf has not requested any pods for {KOPF_TIMEOUT:g} s")
        finally:
            # Avoid kopf.run_tasks, which would also cancel every operator task created after kopf started.
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=KOPF_STOP_TIMEOUT)

    async def watch_kind(self, kind: ResourceKind) -> None:
        """Make sure that kopf watches an installed kind, even if it has not noticed the CRD."""
        await self._internals.watch_resource(
            kopf.Resource(
                API_GROUP,
                API_VERSION,
                kind.value,
                kind=kind.manifest_kind,
                namespaced=True,
                verbs=frozenset({"list", "watch"}),
            )
        )

    async def open_session(self) -> kopf.AiohttpSession:
        await self._wait_before_login()
        session = self._kube.create_http_session(on_request=self.record_request)
        hooks = aiohttp.TraceConfig()
        hooks.on_request_end.append(self._check_response)
        hooks.freeze()
        session.trace_configs.append(hooks)
        return kopf.AiohttpSession(server=self._kube.base_url, aiohttp_session=session)

    def record_request(self, url: URL) -> None:
        if not url.path.endswith(PODS_PATH):  # the API server's base URL may include a path prefix
            return
        self.last_request_at = time.monotonic()
        if "watch" not in url.query and "continue" not in url.query:
            if self._has_listed_pods:
                self._on_pod_gap()
            self._has_listed_pods = True

    async def _check_response(
        self, _session: aiohttp.ClientSession, _context: object, request: aiohttp.TraceRequestEndParams
    ) -> None:
        """Raise the errors of optional watches, which kopf would otherwise log and retry indefinitely."""
        if request.url.name not in self._listeners:
            return
        await raise_kube_error(request.response)
        if "watch" in request.url.query:
            await asyncio.sleep(WATCH_PAUSE)

    async def _wait_before_login(self) -> None:
        """Back off between logins, because kopf logs in again and retries immediately after a 401."""
        if time.monotonic() - self._last_login_at > 2 * retry.MAX_DELAY:
            self._logins = 0
        else:
            await retry.wait_before_retry(self._logins)
            self._logins += 1
        self._last_login_at = time.monotonic()


class _CrdListener:
    """Reports errors of the CRD watch. The operator works without it, but notices new CRDs later."""

    def __init__(self, retry_interval: float) -> None:
        self._retry_interval = retry_interval
        self._last_error = ""

    def handle_gap(self) -> None:
        """Do nothing, because the resource trackers poll for missing kinds."""

    async def report_error(self, error: Exception, failures: int) -> float:  # noqa: ARG002  # the delay is constant
        text = str(error) or repr(error)
        if text != self._last_error:  # log only once, because a missing permission may be permanent
            log.warning("crds_not_watched", error=text)
        self._last_error = text
        return self._retry_interval

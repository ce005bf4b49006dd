"""Uses kopf to watch pods that have the managed label, and forwards the events to the pod controller.

kopf serves only as an event source. Its features that write to the cluster, such as finalizers, peering, and
stored state, are all disabled.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from typing import TYPE_CHECKING, Any, Final, cast

import kopf

from rollbook_common.kubernetes import kubernetes_api
from rollbook_operator import retry
from rollbook_operator.pods.cluster_reader import MANAGED_SELECTOR, PODS_PATH

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from yarl import URL

    from rollbook_common.kubernetes.kubernetes_api import KubeApi
    from rollbook_operator.pods.controller import PodController

KOPF_TIMEOUT: Final = 330.0
"""Seconds without a pod request after which kopf is assumed to have stopped watching.

This must be longer than both a single watch request and the maximum retry delay.
"""

KOPF_STOP_TIMEOUT: Final = 5.0


class KopfStoppedError(Exception):
    """kopf has stopped watching pods."""


class KopfWatch:
    """Runs kopf on the operator's event loop.

    After an unexpected error, kopf logs it and stops watching permanently without raising an exception. To
    detect this, the class monitors kopf's HTTP requests as a liveness signal.

    Args:
        on_gap: Called when the watch may have missed changes.
        on_start: Called after kopf has installed its own SIGINT and SIGTERM handlers, so that the caller can
            replace them.
    """

    def __init__(
        self,
        kube: KubeApi,
        pod_controller: PodController,
        *,
        on_gap: Callable[[], None],
        on_start: Callable[[], None] = lambda: None,
    ) -> None:
        self._kube = kube
        self._pod_controller = pod_controller
        self._on_gap = on_gap
        self._on_start = on_start
        self._has_listed = False
        self._logins = 0
        self._last_login_at = float("-inf")
        self.last_request_at = time.monotonic()

    async def follow_changes(self) -> None:
        """Watch pods until canceled. Raise ``KopfStoppedError`` if kopf stops watching."""
        tasks = await kopf.spawn_tasks(
            registry=self._create_registry(),
            settings=create_kopf_settings(),
            clusterwide=True,
            standalone=True,
            # The default identity uses the username, which an arbitrary container UID may not have. The
            # cast is needed because kopf does not export the type.
            identity=cast("Any", "rollbook-operator"),
        )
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

    def record_request(self, url: URL) -> None:
        if not url.path.endswith(PODS_PATH):  # the API server's base URL may include a path prefix
            return
        self.last_request_at = time.monotonic()
        if "watch" not in url.query and "continue" not in url.query:
            if self._has_listed:
                self._on_gap()
            self._has_listed = True

    def _create_registry(self) -> kopf.OperatorRegistry:
        registry = kopf.OperatorRegistry()

        @kopf.on.login(registry=registry)
        async def login(**_: Any) -> kopf.AiohttpSession:
            await self._wait_before_login()
            session = self._kube.create_http_session(on_request=self.record_request)
            return kopf.AiohttpSession(server=self._kube.base_url, aiohttp_session=session)

        @kopf.on.event("", "v1", "pods", registry=registry)
        async def handle_pod_event(event: Any, **_: Any) -> None:
            if event["type"] == "DELETED":
                self._pod_controller.observe_pod_deletion(event["object"])
            else:
                self._pod_controller.observe_pod(event["object"])

        return registry

    async def _wait_before_login(self) -> None:
        """Back off between logins, because kopf logs in again and retries immediately after a 401."""
        if time.monotonic() - self._last_login_at > 2 * retry.MAX_DELAY:
            self._logins = 0
        else:
            await retry.wait_before_retry(self._logins)
            self._logins += 1
        self._last_login_at = time.monotonic()


class EndlessDelays:
    """An infinite sequence of retry delays. kopf stops watching if the sequence runs out."""

    def __iter__(self) -> Iterator[float]:
        return map(retry.retry_delay, itertools.count())


class NoDiffStorage(kopf.DiffBaseStorage):
    """A diff storage that stores nothing, because the operator handles only raw events.

    kopf's default storage copies each pod twice, which accounts for more than half the cost of an event. It
    also skips pods that carry annotations from other operators that it cannot parse.
    """

    def build(self, **_: object) -> kopf.BodyEssence:
        return kopf.BodyEssence()

    def fetch(self, **_: object) -> None: ...

    def store(self, **_: object) -> None: ...


def create_kopf_settings() -> kopf.OperatorSettings:
    settings = kopf.OperatorSettings()
    settings.watching.label_selectors["", "v1", "pods"] = MANAGED_SELECTOR
    settings.watching.chunk_size = kubernetes_api.LIST_PAGE_SIZE
    settings.watching.server_timeout = kubernetes_api.WATCH_TIMEOUT
    settings.watching.inactivity_timeout = kubernetes_api.WATCH_READ_TIMEOUT
    settings.networking.request_timeout = 30.0
    settings.networking.error_backoffs = EndlessDelays()
    settings.scanning.disabled = True  # requires RBAC permissions that the operator does not have
    settings.posting.enabled = False
    settings.peering.standalone = True
    settings.persistence.diffbase_storage = NoDiffStorage()
    # Otherwise, kopf would remove its default finalizer from pods, even if another operator had added it.
    settings.persistence.finalizer = ""
    return settings

"""A list-and-watch loop for the cases that kopf cannot handle.

Managed pods and custom resources are watched through kopf, in ``handlers``. ``ObjectWatch`` is used only for:

- Pods without the managed label. They are most of the cluster, and kopf cannot request only their metadata.
- Published ConfigMaps. kopf has one page size for all kinds and queues whole objects, so the operator's
  memory would grow with their content. The publisher also needs to know when a list is complete.
- Services and EndpointSlices. Their controller may write only after both lists are complete, and needs the
  deletions that a watch has missed. kopf reports neither.
- The registry's TLS Secret, which RBAC lets the operator watch only by name.
- LimitRanges and ResourceQuotas in the webhook, which does not run kopf.

Some API servers send no bookmarks while nothing changes, so a quiet watch looks the same as a broken one. All
watches, including kopf's, therefore ask the API server to close them after ``WATCH_TIMEOUT``, and are
abandoned after ``WATCH_READ_TIMEOUT`` without data.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from http import HTTPStatus
from typing import Any, Final

import structlog

from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError
from rollbook_operator import retry
lazy from rollbook_operator.metrics import OperatorMetrics

log = structlog.get_logger("rollbook.operator")

WATCH_PAUSE: Final = 0.1
"""Seconds between watch requests. Avoids a busy loop if the API server closes every watch immediately."""


def strip_metadata(item: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of an object for caching, without its annotations and ``managedFields``.

    These are often larger than the rest of the object, because ``kubectl apply`` copies the entire manifest
    into an annotation.
    """
    kept = {name: v for name, v in item["metadata"].items() if name not in {"annotations", "managedFields"}}
    return {**item, "metadata": kept}


def report_watch_error(
    error: Exception, failures: int, metrics: OperatorMetrics | None, **fields: str
) -> None:
    if isinstance(error, KubeError) and error.status == HTTPStatus.GONE:
        log.debug("watch_expired", **fields)
    else:
        log.warning("watch_failed", **fields, attempt=failures, error=str(error) or repr(error))
        if metrics:
            metrics.retries.labels("watch").inc()


class ObjectWatch:
    """Base class that watches the objects at one API path. Subclasses implement the handlers.

    By default, each watch request resumes from the last resource version seen. With ``relist``, the objects
    are listed again before each request, which picks up any changes that the previous watch missed.
    """

    def __init__(
        self,
        kube: KubeApi,
        path: str,
        metrics: OperatorMetrics | None = None,
        *,
        kind: str = "",
        metadata_only: bool = False,
        relist: bool = False,
        **query: str,
    ) -> None:
        self._kube = kube
        self._path = path
        self._metrics = metrics
        self._log_fields = {"kind": kind} if kind else {}
        self._metadata_only = metadata_only
        self._relist = relist
        self._query: dict[str, Any] = query

    def list_pages(self) -> AsyncIterator[dict[str, Any]]:
        return self._kube.list_pages(self._path, metadata_only=self._metadata_only, **self._query)

    def handle_page(self, items: Iterable[dict[str, Any]]) -> None:
        for item in items:
            self.handle_event("ADDED", item)

    def handle_list_end(self) -> None:
        """Called after the last page of a list has been handled."""

    def handle_event(self, change: str, item: dict[str, Any]) -> None:
        """Handle a watch event. ``change`` is ``ADDED``, ``MODIFIED``, or ``DELETED``."""
        raise NotImplementedError

    async def handle_error(self, error: Exception, failures: int) -> None:
        """Report an error and back off before the next request."""
        report_watch_error(error, failures, self._metrics, **self._log_fields)
        await retry.wait_before_retry(failures)

    async def follow_changes(self) -> None:
        version, failures = "", 0
        while True:
            try:
                if not version or self._relist:
                    version = await self._list_objects()
                async for event in self._kube.watch(
                    self._path,
                    metadata_only=self._metadata_only,
                    resourceVersion=version,
                    **self._query,
                ):
                    failures = 0
                    version = event["object"]["metadata"].get("resourceVersion", version)
                    if event["type"] != "BOOKMARK":
                        self.handle_event(event["type"], event["object"])
                failures = 0
                await asyncio.sleep(WATCH_PAUSE)
            except (*retry.API_ERRORS, KeyError) as error:
                if isinstance(error, KubeError) and error.status == HTTPStatus.GONE:
                    version = ""
                await self.handle_error(error, failures)
                failures += 1

    async def _list_objects(self) -> str:
        version = ""
        async for page in self.list_pages():
            # All pages belong to the same snapshot, so the first page's version applies to the whole list.
            version = version or page["metadata"]["resourceVersion"]
            self.handle_page(page["items"])
        self.handle_list_end()
        return version

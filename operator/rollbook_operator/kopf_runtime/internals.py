"""Every use of an undocumented kopf API. Review this module before changing the supported kopf version.

Rollbook's CRDs are optional, and kopf's documented API falls short of that in two ways:

- If any watch fails, for example with a 404 just after its CRD was deleted, kopf stops handling all kinds.
  This module wraps kopf's watch loop so that selected watches report their errors and start over.
- kopf learns about new CRDs only from its CRD watch. It misses a CRD if RBAC denies that watch, if the CRD
  lacks Rollbook's label, or if it was created during a gap in the watch. ``KopfInternals.watch_resource``
  starts the missing watch.
"""

import asyncio
import contextvars
from collections.abc import AsyncIterator, Collection, Mapping
from typing import Any, Final, Protocol, cast

import kopf
from kopf._cogs.clients import watching
from kopf._cogs.structs.references import Insights


class WatchListener(Protocol):
    def handle_gap(self) -> None:
        """Called when a watch starts from a new list or stops. kopf does not report missed deletions."""

    async def report_error(self, error: Exception, failures: int) -> float:
        """Report a failed list or watch request, and return the seconds to wait before the next attempt."""


class KopfInternals:
    """Starts kopf.

    Args:
        listeners: The watches that must survive errors, keyed by the plural name of their resource.
    """

    def __init__(self, listeners: Mapping[str, WatchListener]) -> None:
        self._listeners = listeners
        self._insights = Insights()

    async def spawn_tasks(self, memo: object) -> Collection[asyncio.Task[Any]]:
        _listeners.set(self._listeners)  # kopf's tasks inherit the context
        return await kopf.spawn_tasks(
            memo=memo,
            clusterwide=True,
            standalone=True,
            insights=self._insights,
            # The default identity uses the username, which an arbitrary container UID may not have. The
            # cast is needed because kopf does not export the type.
            identity=cast("Any", "rollbook-operator"),
        )

    async def watch_resource(self, resource: kopf.Resource) -> None:
        """Make kopf watch a resource that is known to exist, unless it already does."""
        insights = self._insights
        await insights.ready_resources.wait()  # the initial discovery replaces the whole set
        if resource not in insights.watched_resources:
            async with insights.revised:
                insights.watched_resources.add(resource)
                insights.revised.notify_all()


_listeners: Final[contextvars.ContextVar[Mapping[str, WatchListener]]] = contextvars.ContextVar("listeners")
_infinite_watch: Final = watching.infinite_watch


def _select_watch(**options: Any) -> AsyncIterator[Any]:
    listener = _listeners.get({}).get(options["resource"].plural)
    return _infinite_watch(**options) if listener is None else _watch_with_retries(listener, options)


async def _watch_with_retries(listener: WatchListener, options: Mapping[str, Any]) -> AsyncIterator[Any]:
    failures = 0
    try:
        while True:
            try:
                async for event in _infinite_watch(**options):
                    if event is watching.Bookmark.LISTED:
                        listener.handle_gap()
                    elif event["type"] is not None:  # listed objects have no event type
                        failures = 0
                    yield event
            except Exception as error:  # noqa: BLE001  # any error that escapes would stop the pod watch too
                await asyncio.sleep(await listener.report_error(error, failures))
                failures += 1
    finally:
        listener.handle_gap()


watching.infinite_watch = _select_watch

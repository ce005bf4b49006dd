"""Collects what the synchronizers report, for the log, the metrics, ``/status``, and ``/readyz``."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import structlog

from rollbook.errors import Problem
from rollbook_bridge.metrics import BridgeMetrics
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.api.bridge_report import NOT_ATTEMPTED, BridgeReport, LinkReport
from rollbook_common.program.log_throttle import LogThrottle

log = structlog.get_logger("rollbook.bridge")

MAX_REPORTED_ITEMS: Final = 100
MAX_DETAIL_LENGTH: Final = 500


class Skipped(NamedTuple):
    """An item that cannot be copied. ``reason`` is a metric label, so it must come from a fixed set."""

    kind: str
    direction: str
    name: str
    reason: str
    detail: str


class Planned(NamedTuple):
    """One line of the output of ``--dry-run``."""

    kind: str
    direction: str
    name: str
    action: str
    detail: str


class BridgeStatus:
    """The state of one replica. The ``kind`` argument of a method is ``instances`` or ``configs``.

    Attributes:
        unverified_namespaces: The local namespaces that must not be synchronized yet, and the reasons.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.metrics = BridgeMetrics()
        self.is_ready = False
        self.unverified_namespaces: dict[str, Problem] = {}
        self._clock = clock
        self._links: dict[str, tuple[str, float]] = {}
        self._skipped: dict[Hashable, Sequence[Skipped]] = {}
        self._counts: dict[str, dict[str, int]] = {}
        self._pending: dict[str, float | None] = {}
        self._link_throttle = LogThrottle(clock)
        self._skip_throttle = LogThrottle(clock)
        self._logged_as_down: set[str] = set()
        for kind in ("instances", "configs"):
            self.metrics.pending.labels(kind).set_function(partial(self._measure_pending, kind))

    async def mark_ready_after(self, synced: Iterable[asyncio.Event]) -> None:
        """Become ready once every synchronizer has read both sides and published its copies.

        Readiness only gates rolling updates, so it never reverts. An outage of either side affects all
        replicas alike, and replacing one would lose the last known state that it still publishes.
        """
        for event in synced:
            await event.wait()
        self.is_ready = True
        self.metrics.ready.set(1)
        log.info("ready")

    def check_verified(self, namespace: str) -> None:
        if problem := self.unverified_namespaces.get(namespace):
            raise Problem(problem.code, problem.detail)

    def expect_link(self, link: str) -> None:
        """Report a link as down until its first connection attempt has finished."""
        self._links[link] = (NOT_ATTEMPTED, self._clock())
        self.metrics.connected.labels(link).set(0)

    def set_connected(self, link: str, error: str) -> None:
        """Record the state of a link. An empty error means that it is connected."""
        previous, since = self._links.get(link, (None, 0.0))
        has_changed = previous is None or bool(previous) != bool(error)
        error = error[:MAX_DETAIL_LENGTH]
        self._links[link] = (error, self._clock() if has_changed else since)
        self.metrics.connected.labels(link).set(not error)
        if error:
            if self._link_throttle.should_log((link, "down")):
                self._logged_as_down.add(link)
                log.warning("link_down", link=link, error=error)
        # Always log the recovery from a logged failure, so that the log never ends on a stale warning.
        elif has_changed and (link in self._logged_as_down or self._link_throttle.should_log((link, "up"))):
            self._logged_as_down.discard(link)
            log.info("link_up", link=link)

    def set_skipped(self, scope: Hashable, items: Sequence[Skipped]) -> None:
        """Replace the skipped items of a scope, such as one service in one direction."""
        previous = self._skipped.pop(scope, ())
        if items:
            self._skipped[scope] = tuple(items)
        elif not previous:
            return
        changes = Counter((item.kind, item.direction, item.reason) for item in items)
        changes.subtract((item.kind, item.direction, item.reason) for item in previous)
        for labels, change in changes.items():
            self.metrics.skipped.labels(*labels).inc(change)
        known = set(previous)
        for item in items:
            if item not in known and self._skip_throttle.should_log((item.direction, item.name)):
                log.warning("skipped", **_shorten(item)._asdict())

    def observe_lag(self, kind: str, direction: str, seconds: float) -> None:
        self.metrics.lag.labels(kind, direction).observe(seconds)

    def set_count(self, kind: str, direction: str, count: int) -> None:
        self._counts.setdefault(kind, {})[direction] = count
        self.metrics.copies.labels(kind, direction).set(count)

    def set_pending(self, kind: str, since: float | None) -> None:
        """Record the monotonic time of the oldest change that has not been copied yet."""
        self._pending[kind] = since

    def _measure_pending(self, kind: str) -> float:
        since = self._pending.get(kind)
        return 0.0 if since is None else self._clock() - since

    def build_report(self, settings: BridgeSettings, *, warnings: list[str]) -> BridgeReport:
        skipped = itertools.chain.from_iterable(self._skipped.values())
        return BridgeReport(
            name=settings.name,
            remote_name=settings.remote_name,
            remote=[address.url for address in settings.remote_addresses],
            ready=self.is_ready,
            warnings=warnings,
            links={
                link: LinkReport(connected=not error, error=error, seconds=round(self._clock() - since, 1))
                for link, (error, since) in self._links.items()
            },
            copies=self._counts,
            pending_seconds=round(max(map(self._measure_pending, self._pending), default=0.0), 3),
            skipped_count=sum(map(len, self._skipped.values())),
            skipped=[_shorten(item)._asdict() for item in itertools.islice(skipped, MAX_REPORTED_ITEMS)],
        )


def _shorten(item: Skipped) -> Skipped:
    return item._replace(detail=item.detail[:MAX_DETAIL_LENGTH])

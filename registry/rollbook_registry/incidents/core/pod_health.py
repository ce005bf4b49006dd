"""Keeps what the operator has reported about the readiness and container restarts of pods.

This shows whether an application works even if it registers no instance. Only the replica that holds the
operator's session has the table, and the other replicas query it. Nothing is stored, because the operator
repeats its reports on each new connection.
"""

from collections.abc import Callable, Iterable
from typing import Final, Protocol

import msgspec

from rollbook.protocol import PodHealth
from rollbook_registry.configs.core.listener_reports import PodHealthReport

MAX_SILENCE: Final = 15.0
"""Seconds without a message from the operator after which its reports no longer prove anything."""

MAX_TERMINATIONS: Final = 10_000


class Reporter(Protocol):
    @property
    def last_message_at(self) -> float: ...


class PodHealthTable:
    """The reports of the latest operator session. A termination is remembered even after the pod is gone."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._reporter: Reporter | None = None
        self._reporting_since = 0.0
        self._pods: dict[str, PodHealth] = {}
        self._failed_at: dict[str, float] = {}
        self._terminated_at: dict[str, float] = {}

    def update(self, reporter: Reporter, pods: Iterable[PodHealth], gone: Iterable[str]) -> None:
        if reporter is not self._reporter:
            self._reset(reporter)
        now = self._clock()
        for pod in pods:
            before, self._pods[pod.uid] = self._pods.get(pod.uid, pod), pod
            if pod.terminating:
                self._terminated_at.setdefault(pod.uid, now)
            elif pod.restarts > before.restarts or (before.ready and not pod.ready):
                self._failed_at[pod.uid] = now
        for uid in gone:
            self._pods.pop(uid, None)
            self._failed_at.pop(uid, None)
        while len(self._terminated_at) > MAX_TERMINATIONS:
            del self._terminated_at[next(iter(self._terminated_at))]

    def remove_reporter(self, reporter: Reporter) -> None:
        if reporter is self._reporter:
            self._reset(None)

    def _reset(self, reporter: Reporter | None) -> None:
        self._reporter, self._pods, self._failed_at = reporter, {}, {}
        self._reporting_since = self._clock()

    def _is_current(self, now: float) -> bool:
        return self._reporter is not None and now - self._reporter.last_message_at <= MAX_SILENCE

    def list_pods(self, *, settling_time: float) -> list[PodHealth] | None:
        """Return all pods, or ``None`` if the operator is silent or may not have sent all of them yet."""
        now = self._clock()
        if not self._is_current(now) or now - self._reporting_since < settling_time:
            return None
        return list(self._pods.values())

    def describe_pods(self, uids: Iterable[str]) -> PodHealthReport:
        now, report = self._clock(), PodHealthReport()
        is_current = self._is_current(now)
        for uid in uids:
            if is_current and uid in self._pods:
                # Rollouts do not use the details, which would make the report much larger.
                report.pods[uid] = msgspec.structs.replace(self._pods[uid], details=None)
            if uid in self._failed_at:
                report.failed_ago[uid] = now - self._failed_at[uid]
            if uid in self._terminated_at:
                report.terminated_ago[uid] = now - self._terminated_at[uid]
        return report

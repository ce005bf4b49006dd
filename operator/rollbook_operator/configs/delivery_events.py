"""Records Events on pods whose applications have not received their configurations.

Sidecars have no access to the Kubernetes API, so they report to the registry, which attributes each report to
the pod that the session's token was issued for. The operator polls the result with one request for all pods.

A pod has recovered only when its sidecar says so. A pod that is merely missing from a response may be
reconnecting, for example because the registry has restarted.
"""

import asyncio
import dataclasses
import time
from collections.abc import Mapping
from typing import Final

import structlog

from rollbook.errors import Problem
from rollbook.model.config_responses import DeliveryProblem, PodDeliveries
from rollbook_common.api import config_delivery
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_operator.core.desired_state import PodState
from rollbook_operator.kube_clients.event_recorder import EventRecorder, ObjectReference
from rollbook_operator.pods.controller import TrackedPod
from rollbook_operator.registry_client import RegistryClient

log = structlog.get_logger("rollbook.operator")

POLL_INTERVAL: Final = 5.0

MIN_ABSENCE: Final = 60.0
"""Seconds before a sidecar is reported as disconnected. Allows it to reconnect to a restarted registry."""

REPEAT_AFTER: Final = 1800.0
"""Seconds after which a lasting problem is reported again, because Events expire after an hour."""

MAX_WARNINGS: Final = 5
WARNING_WINDOW: Final = 600.0
"""A pod receives at most ``MAX_WARNINGS`` Warning Events in this many seconds."""

MAX_EVENTS_PER_POLL: Final = 50
"""Further Events wait for the next poll, so that one bad configuration cannot flood the API server."""

_WARNINGS: Final = {
    config_delivery.WRITE_FAILED: ("ConfigNotWritten", "cannot update the file for {}"),
    config_delivery.WRITE_PENDING: ("ConfigNotWritten", "the file for {} has not been written yet"),
    config_delivery.RELOAD_FAILED: (
        "ConfigReloadFailed",
        "cannot reload the application after a change to {}",
    ),
    config_delivery.RELOAD_PENDING: ("ConfigReloadPending", "the application has not reloaded {} yet"),
    config_delivery.FILE_KEPT: ("ConfigFileKept", "the file for {} was not removed"),
}
_DISCONNECTED: Final = (
    "ConfigSidecarDisconnected",
    f"the files are not being updated, because {SIDECAR_CONTAINER} is not connected to the registry",
)
_RECOVERED: Final = ("ConfigDelivered", "all configurations have been delivered to the application")


@dataclasses.dataclass(slots=True)
class _PodHistory:
    """The reason and note of a pod's latest Event, and the times of its latest Warning Events."""

    seen_at: float
    event: tuple[str, str] = _RECOVERED
    warned_at: tuple[float, ...] = ()

    def is_due(self, event: tuple[str, str], now: float) -> bool:
        if event == self.event:
            return event != _RECOVERED and now - self.warned_at[-1] >= REPEAT_AFTER
        return (
            event == _RECOVERED
            or len(self.warned_at) < MAX_WARNINGS
            or now - self.warned_at[0] >= WARNING_WINDOW
        )


class DeliveryEvents:
    """Remembers the last Event of each active pod, so that polling records changes instead of every result.

    The history is kept only in memory, so a restarted operator reports a lasting problem again. A pod is
    reported as disconnected only if it has appeared in an earlier response and has since been missing for
    ``MIN_ABSENCE``. A failed poll or a silent replica restarts that period, because the pod may be connected
    to a replica that did not respond.
    """

    def __init__(self, pods: Mapping[str, TrackedPod], event_recorder: EventRecorder) -> None:
        self._pods = pods
        self._event_recorder = event_recorder
        self._histories: dict[str, _PodHistory] = {}
        self._incomplete_at = 0.0

    async def poll_registry(self, registry: RegistryClient) -> None:
        last_error = ""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            try:
                report = await registry.read_deliveries()
            except Problem as problem:
                if problem.code != last_error:
                    log.info(
                        "config_deliveries_unknown",
                        detail=problem.detail,
                        effect="no Events about configuration files are recorded until a retry succeeds",
                        remedy="check that the registry is available",
                    )
                last_error, self._incomplete_at = problem.code, time.monotonic()
            else:
                last_error = ""
                self.record_events(report, time.monotonic())

    def record_events(self, report: PodDeliveries, now: float) -> None:
        if report.silent_replicas:
            self._incomplete_at = now
        found: dict[str, tuple[str, str] | None] = dict.fromkeys(report.delivered, _RECOVERED)
        found.update(dict.fromkeys(report.pending))
        found.update({problem.pod: _describe_problem(problem) for problem in report.problems})
        self._histories = {
            uid: self._histories.get(uid) or _PodHistory(now)
            for uid, pod in self._pods.items()
            if pod.state is PodState.ACTIVE and (uid in found or uid in self._histories)
        }
        left = MAX_EVENTS_PER_POLL
        for uid, history in self._histories.items():
            event = found.get(uid)
            if uid in found:
                history.seen_at = now
            elif now - max(history.seen_at, self._incomplete_at) >= MIN_ABSENCE:
                event = _DISCONNECTED
            if not left or event is None or not history.is_due(event, now):
                continue
            left -= 1
            history.event, is_warning = event, event != _RECOVERED
            if is_warning:
                history.warned_at = (*history.warned_at, now)[-MAX_WARNINGS:]
            pod = ObjectReference("v1", "Pod", self._pods[uid].namespace, self._pods[uid].name, uid)
            self._event_recorder.record_event(pod, reason=event[0], note=event[1], is_warning=is_warning)


def _describe_problem(problem: DeliveryProblem) -> tuple[str, str]:
    # A newer registry may report states that this version does not know.
    reason, summary = _WARNINGS.get(problem.state, ("ConfigNotDelivered", "{} has not been delivered"))
    return reason, summary.format(problem.config) + (f": {problem.reason}" if problem.reason else "")

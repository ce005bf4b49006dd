"""Reports the state of pods whose applications register themselves, and opens their readiness gates."""

import asyncio
import dataclasses
import math
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
import structlog

from rollbook import events
from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef, check_local_entry
from rollbook_common.kubernetes.pod_report_format import (
    READINESS_TTL,
    STATE_KEY,
    InstancesState,
    ReportedState,
    get_reported_pod,
    is_pod_report,
)
from rollbook_common.kubernetes.pods import has_lost_readiness
from rollbook_operator.core.desired_state import diff_entries
from rollbook_operator.core.pod_annotations import NACOS_CLIENT, READINESS_GATE
from rollbook_operator.core.pod_report_builder import (
    create_pod_reports,
    find_setup_problems,
    is_nacos_pod,
    read_pod_state,
    read_timestamp,
)
from rollbook_operator.core.readiness_gate_rules import GateAction, choose_gate_action, has_default_gate
from rollbook_operator.kube_clients.event_recorder import REGISTRATION_REFUSED, EventRecorder
from rollbook_operator.pods.readiness_gates import ReadinessGates
from rollbook_operator.registry_client import RegistryClient

log = structlog.get_logger("rollbook.operator")

HEARTBEAT_INTERVAL: Final = READINESS_TTL / 7
POLL_INTERVAL: Final = 1.0
MAX_CONCURRENT_BARRIERS: Final = 8
BARRIER_TIMEOUT: Final = 15.0

REMINDER_INTERVAL: Final = 1800.0

STOPPED_RETENTION: Final = 5.0
"""Seconds to keep reporting a pod that is gone, so that all replicas remove its instances first."""

TERMINATION_LEEWAY: Final = 30.0
"""Seconds to wait after a pod's grace period before assuming that it is gone and its address is free."""

HOST_NETWORK_NOTE: Final = (
    f"despite {NACOS_CLIENT}, the application's instances do not follow the pod's readiness and are not "
    "drained, because a pod on the host network shares its address with other processes"
)
_GATE_OBSTACLES: Final[dict[str, str]] = {
    InstancesState.NONE: (
        "the application has not registered an instance at the pod's address. Check its Nacos settings, or "
        f'set {READINESS_GATE} to "false" if it only calls other services'
    ),
    InstancesState.UNREADY: "the application's instances are disabled, are unhealthy, or have a weight of 0",
    "": "a subscriber or a registry replica has not acknowledged the application's instances",
}


def _compute_expiry(pod: Mapping[str, Any]) -> float:
    return (read_timestamp(pod, "deletionTimestamp") or math.inf) + TERMINATION_LEEWAY


@dataclasses.dataclass
class _ReportedPod:
    """A pod and its published reports. All times are Unix timestamps.

    Attributes:
        gate_since: When the pod became ready apart from its gate, or ``None`` if it is not waiting for the
            gate.
        serving_since: When the registry first confirmed that subscribers had received its instances.
    """

    namespace: str
    name: str
    reports: dict[EntryRef, Entry] = dataclasses.field(default_factory=dict)
    was_ready: bool = False
    expires_at: float = math.inf
    gate_since: float | None = None
    serving_since: float = math.inf
    is_gate_default: bool = False
    gate_check: asyncio.Task[None] | None = None


class NacosPodReporter:
    """Owns the pod reports in the operator's lease. A report is kept longer than the pod's other entries.

    The pod controller passes in each pod that it evaluates, and then calls :meth:`send_reports` once for the
    whole batch. This lets the registry enable a new pod and drain the old one in the same update.
    """

    def __init__(
        self,
        client: Client,
        event_recorder: EventRecorder,
        gates: ReadinessGates,
        *,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._client = client
        self._event_recorder = event_recorder
        self._gates = gates
        self._wall = wall
        self._pods: dict[str, _ReportedPod] = {}
        self._unsent: list[Entry] = []
        self._barrier_slots = asyncio.Semaphore(MAX_CONCURRENT_BARRIERS)

    def update_pod(self, pod: Mapping[str, Any], *, awaits_gate: bool, zone: str = "") -> bool:
        """Update a pod's reports. Return whether this reporter tracks the pod and will open its gate."""
        metadata = pod["metadata"]
        uid, namespace, name = metadata["uid"], metadata["namespace"], metadata["name"]
        if not is_nacos_pod(pod) or _compute_expiry(pod) <= self._wall():
            self._forget_pod(uid)
            return False
        if pod["spec"].get("hostNetwork"):
            self._event_recorder.record_pod_warning(
                namespace=namespace, name=name, uid=uid, reason="HostNetwork", note=HOST_NETWORK_NOTE
            )
            return False
        known = self._pods.setdefault(uid, _ReportedPod(namespace, name))
        known.expires_at = _compute_expiry(pod)
        for reason, note in find_setup_problems(pod):
            self._warn(uid, reason, note)
        state = read_pod_state(pod)
        known.was_ready |= state is ReportedState.READY or has_lost_readiness(pod)
        if state is ReportedState.UNREADY and not known.was_ready:
            state = ReportedState.STARTING
        self._set_reports(
            known, [check_local_entry(report) for report in create_pod_reports(pod, state, zone)]
        )
        if not awaits_gate or state is not ReportedState.READY:
            known.gate_since = None
        elif known.gate_since is None:
            known.gate_since, known.serving_since = self._wall(), math.inf
            known.is_gate_default = has_default_gate(pod)
        return True

    def mark_pod_gone(self, uid: str) -> None:
        if (known := self._pods.get(uid)) is not None:
            known.gate_since, known.expires_at = None, self._wall() + STOPPED_RETENTION
            stopped = {STATE_KEY: ReportedState.STOPPED.value}
            reports = known.reports.values()
            self._set_reports(
                known, [msgspec.structs.replace(e, metadata=e.metadata | stopped) for e in reports]
            )

    def send_reports(self) -> None:
        unsent, self._unsent = self._unsent, []
        if unsent:
            self._client.put(*unsent)

    def handle_session_event(self, event: events.Event) -> None:
        match event:
            case events.Confirmed() if self._pods:
                # Reapply the interval, because attaching to a lease resets it to the registry's default.
                session = self._client.session
                session.heartbeat_interval = min(session.heartbeat_interval, HEARTBEAT_INTERVAL)
            case events.Rejected(ref, problem) if is_pod_report(ref):
                note = f"the registry rejected the report of the pod's state: {problem.detail}"
                self._warn(get_reported_pod(ref), REGISTRATION_REFUSED, note)

    async def expire_reports_and_open_gates(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(POLL_INTERVAL)
                now = self._wall()
                for uid, known in list(self._pods.items()):
                    is_checking = known.gate_check is not None and not known.gate_check.done()
                    if known.expires_at <= now:
                        self._forget_pod(uid)
                    elif known.gate_since is not None and self._client.connected and not is_checking:
                        known.gate_check = tasks.create_task(self._check_gate(uid, known))

    async def report_client_problems(self, registry: RegistryClient, *, interval: float) -> None:
        while True:
            await asyncio.sleep(interval)
            if not self._pods:
                continue
            try:
                report = await registry.read_nacos_clients()
            except Problem as problem:
                log.info("nacos_clients_unknown", detail=problem.detail)
                continue
            for found in report.foreign_addresses:
                reason = "PersistentInstance" if found.persistent else "ForeignAddress"
                self._warn(found.uid, reason, f"{found.describe()}. {found.advice}")
            for others in report.other_servers:
                self._warn(others.uid, "OtherNacosServer", f"{others.describe()}. {others.advice}")
            for start in report.interrupted_starts:
                # Repeat the Event while the problem persists, because Events expire after an hour.
                repetition = int((self._wall() - start.started_at) // REMINDER_INTERVAL)
                self._warn(
                    start.uid, "StartedWithoutRegistry", f"{start.describe()}. {start.advice}", repetition
                )
            for pod in report.connection_problems:
                reason = "AccessDenied" if pod.denial else "NotConnected"
                self._warn(pod.uid, reason, f"{pod.describe()}. {pod.advice}")

    async def _check_gate(self, uid: str, known: _ReportedPod) -> None:
        try:
            async with self._barrier_slots:
                done = await self._client.pod_barrier(
                    uid, InstancesState.SERVING.value, timeout=BARRIER_TIMEOUT
                )
        except Problem as problem:
            log.warning("gate_not_opened", pod=f"{known.namespace}/{known.name}", error=problem.detail)
            return
        if known.gate_since is None:
            return  # the pod has changed in the meantime
        now = self._wall()
        known.serving_since = min(known.serving_since, now) if done.complete else math.inf
        action = choose_gate_action(
            serving_for=now - known.serving_since if done.complete else None,
            waited=now - known.gate_since,
            is_default=known.is_gate_default,
        )
        obstacle = _GATE_OBSTACLES.get(done.pod_state, f"the pod's instances are {done.pod_state}")
        if action is GateAction.OPEN:
            self._open_gate(uid, known)
        elif action is GateAction.TIME_OUT:
            self._warn(uid, "NotRegistered", f"the readiness gate has timed out, because {obstacle}")
            self._open_gate(uid, known, has_timed_out=True)
        elif action is GateAction.WARN:
            self._warn(uid, "NotRegistered", f"the readiness gate stays closed, because {obstacle}")

    def _open_gate(self, uid: str, known: _ReportedPod, *, has_timed_out: bool = False) -> None:
        known.gate_since = None
        self._gates.mark_registered(
            namespace=known.namespace, name=known.name, uid=uid, has_timed_out=has_timed_out
        )

    def _set_reports(self, known: _ReportedPod, reports: list[Entry]) -> None:
        diff = diff_entries(reports, known.reports)
        known.reports = {report.ref: report for report in reports}
        self._unsent += diff.upserts
        if diff.surplus:
            self._client.remove(*diff.surplus)

    def _forget_pod(self, uid: str) -> None:
        if (known := self._pods.pop(uid, None)) is not None:
            self._set_reports(known, [])

    def _warn(self, uid: str, reason: str, note: str, repetition: int = 0) -> None:
        if (known := self._pods.get(uid)) is not None:
            self._event_recorder.record_pod_warning(
                namespace=known.namespace,
                name=known.name,
                uid=uid,
                reason=reason,
                note=note,
                repetition=repetition,
            )

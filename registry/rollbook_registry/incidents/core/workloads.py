"""Derives the rollouts and failures of Kubernetes workloads from the pods that the operator reports.

A Nacos application that crashes during startup never registers, so its pod belongs to no service. The
workload provides the connection, because it remembers the services that its other pods have registered.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from typing import TYPE_CHECKING, Final

from rollbook.model.identifiers import DEFAULT_GROUP, ServiceKey
from rollbook_common.api.failures import FailingPod
from rollbook_common.api.timeline import PODS_FAILING, RESTARTED, ROLLED_OUT, ROLLOUT_UNDONE
from rollbook_registry.replication.client_reports import FailingWorkload, WorkloadEvent, WorkloadReport

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from rollbook.protocol import PodDetails, PodHealth, PodProblem
    from rollbook_common.program.pausable_computations import Steps

    _Pods = list[tuple[PodHealth, PodDetails]]

MAX_EVENTS: Final = 1000
MAX_EMPTY_WORKLOADS: Final = 1000
MAX_FAILING_WORKLOADS: Final = 500
MAX_LISTED_PODS: Final = 5
_MAX_SERVICES: Final = 100
_MAX_MAIN_SERVICES: Final = 5
_MAX_REVISIONS: Final = 10

_RESOLUTION: Final = 1.0
"""Kubernetes truncates times to seconds. Rounding them up keeps an effect from appearing before its cause."""


@dataclasses.dataclass(slots=True)
class _Revision:
    """A revision of a workload. ``has_worked`` is true if it had a healthy pod when it was last current."""

    sample: PodDetails
    at: float
    has_worked: bool = False


@dataclasses.dataclass(slots=True)
class _Workload:
    """What is known about one workload. It is kept for some time after its last pod is gone.

    Attributes:
        revisions: The revisions that have not been undone. The last one is current.
        present: The hashes of the revisions that had pods in the previous scan.
    """

    services: tuple[ServiceKey, ...]
    revisions: list[_Revision] = dataclasses.field(default_factory=list)
    present: tuple[str, ...] = ()
    has_pods: bool = True
    ready_at: float = 0.0
    failure: FailingWorkload | None = None


@dataclasses.dataclass(slots=True)
class _Event:
    """A raw event. Its services and image IDs become known later, so it is described only when read."""

    at: float
    action: str
    workload: _Workload
    revision: _Revision
    previous: _Revision | None = None
    working: _Revision | None = None


def list_main_services(services: tuple[ServiceKey, ...]) -> tuple[ServiceKey, ...]:
    """Return the services under which a workload is listed.

    Dubbo interfaces, whose names contain colons, are omitted so that a Dubbo application is listed once.
    """
    return tuple(key for key in services if ":" not in key.name)[:_MAX_MAIN_SERVICES] or services[:1]


class WorkloadTracker:
    """The workloads that this replica has seen while it held the operator's session.

    Attributes:
        listeners: Called with each service of a workload whose revision or failure has changed.
    """

    def __init__(self, find_services: Callable[[str], set[ServiceKey]]) -> None:
        self._find_services = find_services
        self._workloads: dict[tuple[str, str], _Workload] = {}
        self._events: deque[_Event] = deque(maxlen=MAX_EVENTS)
        self._is_current = False
        self.listeners: list[Callable[[ServiceKey], None]] = []

    def scan_pods(self, pods: Iterable[PodHealth] | None, now: float) -> Steps[None]:
        """Update all workloads. ``pods`` is ``None`` if the operator is not reporting to this replica."""
        if pods is None:
            self._is_current = False
            return
        by_workload: dict[tuple[str, str], _Pods] = {}
        for pod in pods:
            if (details := pod.details) is not None:
                by_workload.setdefault((details.namespace, details.workload), []).append((pod, details))
        for key, own in by_workload.items():
            if key not in self._workloads:
                # Until a pod registers a service, the workload is reported under its own name.
                name = ServiceKey(own[0][1].rollbook_namespace, DEFAULT_GROUP, key[1].partition("/")[2])
                self._workloads[key] = _Workload((name,))
            self._update_workload(self._workloads[key], own, now)
            yield
        empty = [key for key in self._workloads if key not in by_workload]
        for key in empty:
            if self._workloads[key].present:
                self._update_workload(self._workloads[key], [], now)
                # Move the workload to the end, because the workloads that have had no pods for the longest
                # time are evicted first.
                self._workloads[key] = self._workloads.pop(key)
        for key in [key for key in self._workloads if key not in by_workload][:-MAX_EMPTY_WORKLOADS]:
            del self._workloads[key]
        self._is_current = bool(by_workload or empty)

    def _update_workload(self, workload: _Workload, pods: _Pods, now: float) -> None:
        before = workload.failure, workload.present
        live = [(pod, details) for pod, details in pods if not pod.terminating]
        workload.has_pods = bool(live)
        for pod, _ in live:
            if services := self._find_services(pod.uid):
                workload.services = tuple(sorted(services, key=lambda s: (":" in s.name, s))[:_MAX_SERVICES])
                break
        healthy = [details for _, details in live if details.ready_at and not _find_failure(details, now)]
        self._update_revisions(workload, pods, {details.revision for details in healthy}, now)
        self._update_failure(workload, live, healthy, now)
        if before != (workload.failure, workload.present):
            for listener in self.listeners:
                for service in workload.services:
                    listener(service)

    def _update_revisions(self, workload: _Workload, pods: _Pods, healthy: set[str], now: float) -> None:
        oldest: dict[str, PodDetails] = {}
        for _, details in sorted(pods, key=lambda each: each[1].created_at):
            oldest.setdefault(details.revision, details)
        # A rollout begins when a revision's first pod appears. The newest pod does not identify the current
        # revision, because the old revision still replaces its pods while a rollout is stuck.
        for revision, details in oldest.items():
            at = details.created_at + _RESOLUTION
            if revision not in workload.present and (
                not workload.revisions or at >= workload.revisions[-1].at
            ):
                self._switch_revision(workload, _Revision(details, at, revision in healthy))
        workload.present = tuple(oldest)
        live = {details.revision: details for pod, details in pods if not pod.terminating}
        if not live:
            return
        # Undoing a stuck rollout creates no pod. It only removes the pods of the new revision.
        if workload.revisions[-1].sample.revision not in oldest:
            self._switch_revision(workload, _Revision(max(live.values(), key=lambda d: d.created_at), now))
        current = workload.revisions[-1]
        if (sample := live.get(current.sample.revision)) is not None:
            current.has_worked = sample.revision in healthy
            if not current.sample.image_ids:
                current.sample = sample

    def _switch_revision(self, workload: _Workload, new: _Revision) -> None:
        revisions = workload.revisions
        hashes = [each.sample.revision for each in revisions]
        if hashes[-1:] == [new.sample.revision]:
            return  # The workload was scaled up from zero.
        if new.sample.revision in hashes:
            self._events.append(_Event(new.at, ROLLOUT_UNDONE, workload, new, revisions[-1]))
            del revisions[hashes.index(new.sample.revision) :]
        elif revisions:
            working = next((each for each in reversed(revisions) if each.has_worked), None)
            self._events.append(_Event(new.at, ROLLED_OUT, workload, new, revisions[-1], working))
        revisions.append(new)
        del revisions[:-_MAX_REVISIONS]

    def _update_failure(
        self, workload: _Workload, live: _Pods, healthy: list[PodDetails], now: float
    ) -> None:
        failing = [
            (pod, details, problem) for pod, details in live if (problem := _find_failure(details, now))
        ]
        if workload.failure and not failing and not healthy:
            # Replacing the failing pods does not end a failure until one of the new pods is ready.
            failing = [(pod, details, details.problem) for pod, details in live if details.problem]
        if not failing:
            workload.failure = None
            workload.ready_at = max((each.ready_at for each in healthy), default=workload.ready_at)
            return
        failing.sort(key=lambda each: each[1].created_at, reverse=True)
        times = [problem.at + _RESOLUTION for *_, problem in failing]
        # Kubernetes shows only the latest crash, so keep the time of the first one.
        since = workload.failure.since if workload.failure else min(times)
        if workload.failure is None:
            self._events.append(_Event(since, PODS_FAILING, workload, workload.revisions[-1]))
        earlier = (each.ready_at for each in healthy if each.ready_at < since)
        workload.failure = FailingWorkload(
            services=workload.services,
            since=since,
            latest=max(times),
            ready_at=max(earlier, default=workload.ready_at),
            created_at=failing[-1][1].created_at + _RESOLUTION,
            count=len(failing),
            pods=[_describe_pod(*each) for each in failing[:MAX_LISTED_PODS]],
        )

    def describe_workloads(self, is_down: Callable[[ServiceKey], object]) -> WorkloadReport:
        workloads = list(self._workloads.values()) if self._is_current else []
        stopped = {key for each in workloads if not each.has_pods for key in each.services if is_down(key)}
        if stopped:
            stopped -= {key for each in workloads if each.has_pods for key in each.services}
        return WorkloadReport(
            is_current=self._is_current,
            failing=[each.failure for each in workloads if each.failure][:MAX_FAILING_WORKLOADS],
            scaled_to_zero=sorted(stopped),
            events=[_describe_event(event) for event in self._events],
            events_since=self._events[0].at if len(self._events) == MAX_EVENTS else 0.0,
        )


def _find_failure(details: PodDetails, now: float) -> PodProblem | None:
    problem = details.problem
    if problem is None or now < problem.fails_from or 0 < problem.fails_until <= now:
        return None
    return problem


def _describe_pod(pod: PodHealth, details: PodDetails, problem: PodProblem) -> FailingPod:
    return FailingPod(
        uid=pod.uid,
        namespace=details.namespace,
        name=details.name,
        problem=problem.kind,
        detail=problem.detail,
        restarts=pod.restarts,
    )


def _describe_event(event: _Event) -> WorkloadEvent:
    new, old = event.revision.sample, (event.previous or event.revision).sample
    # A restart can pull a different image for a tag such as `latest`, which makes it a real change.
    has_new_image = bool(new.image_ids and old.image_ids) and new.image_ids != old.image_ids
    is_restart = event.action == ROLLED_OUT and new.template == old.template and not has_new_image
    return WorkloadEvent(
        at=event.at,
        action=RESTARTED if is_restart else event.action,
        services=list_main_services(event.workload.services),
        namespace=new.namespace,
        workload=new.workload,
        revision=new.revision,
        working_revision=event.working.sample.revision if event.working else "",
        images=tuple(image for image in new.images if image not in old.images),
        previous_images=tuple(image for image in old.images if image not in new.images),
    )

"""Derives the rollouts and failures of Kubernetes workloads from the pods that the operator reports.

A Nacos application that crashes during startup never registers, so its pod belongs to no service. The
workload provides the connection, because it remembers the services that its other pods have registered.
"""

import dataclasses
import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from rollbook.model.identifiers import DEFAULT_GROUP, ServiceKey
from rollbook.protocol import PodDetails, PodHealth, PodProblem
from rollbook_common.api.failures import CRASHED, RECOVERY_TIME, UNKNOWN_MANAGER, FailingPod
from rollbook_common.api.timeline import (
    PODS_FAILING,
    RESTART_ANNOTATION,
    RESTARTED,
    ROLLED_OUT,
    ROLLOUT_UNDONE,
)
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.incidents.core.reports import (
    FailingWorkload,
    WorkloadEvent,
    WorkloadEvidence,
    WorkloadReport,
)

type _Pods = list[tuple[PodHealth, PodDetails]]

MAX_EVENTS: Final = 1000
MAX_EMPTY_WORKLOADS: Final = 1000
MAX_FAILING_WORKLOADS: Final = 500
MAX_LISTED_PODS: Final = 5
_MAX_SERVICES: Final = 100
_MAX_MAIN_SERVICES: Final = 5
_MAX_STARTS: Final = 50
_MAX_REVISIONS: Final = 10

_RESOLUTION: Final = 1.0
"""Kubernetes truncates times to seconds. Rounding them up keeps an effect from appearing before its cause."""
_MAX_RECREATE_GAP: Final = 30.0
"""Seconds without pods after which a workload is considered to have been scaled to zero."""
_SETTLING_TIME: Final = 900.0
"""Seconds for which the record of a rollout is updated, while its pods start and register their services."""
_MAX_REPORT_DELAY: Final = 30.0
"""Seconds that can pass between the creation of a pod and the operator's report on it."""


@dataclasses.dataclass(slots=True)
class _Revision:
    """A revision of a workload. ``sample`` is one of its pods, and ``at`` is when its first pod appeared."""

    sample: PodDetails
    at: float


@dataclasses.dataclass(slots=True)
class _Workload:
    """What is known about one workload. It is kept for some time after its last pod is gone.

    Attributes:
        served: Each service that the workload has ever registered, and the last revision that did so.
        revisions: The revisions that have not been undone. The last one is current.
        present: The hashes of the revisions that had pods in the previous scan.
        live_at: When the workload was last seen with a pod that was not terminating.
        starts: For each revision, the latest start of a container that then stayed ready for a minute.
        recent_starts: The most recent values of ``starts``, including those that have been replaced.
    """

    services: tuple[ServiceKey, ...]
    served: dict[ServiceKey, str] = dataclasses.field(default_factory=dict)
    revisions: list[_Revision] = dataclasses.field(default_factory=list)
    present: tuple[str, ...] = ()
    pods: tuple[str, ...] = ()
    failed_pods: tuple[str, ...] = ()
    scanned_at: float = 0.0
    live_at: float = 0.0
    starts: dict[str, float] = dataclasses.field(default_factory=dict)
    recent_starts: list[float] = dataclasses.field(default_factory=list)
    never_ran: bool = False
    failure: FailingWorkload | None = None

    def count_cleared(self, revisions: Sequence[_Revision]) -> int:
        """Return the number of ``revisions`` up to and including the last cleared revision."""
        return max((n for n, e in enumerate(revisions, 1) if e.sample.revision in self.starts), default=0)


@dataclasses.dataclass(slots=True)
class _Event:
    """A raw event. Its services and image IDs become known later, so it is described only when read.

    ``earlier`` contains the revisions that a rollout follows. They can still be cleared while it is stuck.
    """

    at: float
    action: str
    workload: _Workload
    revision: _Revision
    previous: _Revision | None = None
    differences: tuple[str, ...] = ()
    earlier: tuple[_Revision, ...] = ()
    seen_at: float = 0.0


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

    def __init__(
        self,
        find_services: Callable[[str], set[ServiceKey]],
        list_recorded: Callable[[str, str], list[WorkloadEvent]] = lambda *_: [],
    ) -> None:
        """``list_recorded`` returns a workload's rollouts from the durable history, oldest first."""
        self._list_recorded = list_recorded
        self._find_services = find_services
        self._workloads: dict[tuple[str, str], _Workload] = {}
        self._events: deque[_Event] = deque(maxlen=MAX_EVENTS)
        self._is_current = False
        self._scanned_at = math.inf
        self.listeners: list[Callable[[ServiceKey], None]] = []

    def scan_pods(self, pods: Iterable[PodHealth] | None, now: float) -> Steps[None]:
        """Update all workloads. ``pods`` is ``None`` if the operator is not reporting to this replica."""
        if pods is None:
            self._is_current, self._scanned_at = False, math.inf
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
        self._is_current, self._scanned_at = bool(by_workload or empty), now

    def _update_workload(self, workload: _Workload, pods: _Pods, now: float) -> None:
        before = workload.failure, workload.present
        live = [(pod, details) for pod, details in pods if not pod.terminating]
        workload.pods = tuple(pod.uid for pod, _ in live[:MAX_LISTED_PODS])
        self._update_services(workload, live)
        healthy = [each for _, each in live if each.ready_at and not _find_failure(each, now)]
        _record_starts(workload.starts, healthy, now)
        workload.recent_starts = sorted({*workload.recent_starts, *workload.starts.values()})[-_MAX_STARTS:]
        self._update_revisions(workload, pods, now)
        self._update_failure(workload, live, now, has_healthy=bool(healthy))
        workload.scanned_at = now
        if live:
            workload.live_at = now
        if before != (workload.failure, workload.present):
            for listener in self.listeners:
                for service in workload.services:
                    listener(service)

    def _update_services(self, workload: _Workload, live: _Pods) -> None:
        by_revision: dict[str, list[ServiceKey]] = {}
        for pod, details in sorted(live, key=lambda each: each[1].created_at):
            if details.revision not in by_revision and (services := self._find_services(pod.uid)):
                by_revision[details.revision] = _sort_services(services)[:_MAX_SERVICES]
        for revision, keys in by_revision.items():
            workload.served |= dict.fromkeys(keys, revision)
        workload.services = tuple(next(iter(by_revision.values()), workload.services))
        for key in list(workload.served)[: -2 * _MAX_SERVICES]:
            del workload.served[key]

    def _update_revisions(self, workload: _Workload, pods: _Pods, now: float) -> None:
        oldest: dict[str, PodDetails] = {}
        for _, details in sorted(pods, key=lambda each: each[1].created_at):
            oldest.setdefault(details.revision, details)
        # Prefer a pod that has a problem, because the operator has read the workload for it more recently.
        by_problem = sorted(pods, key=lambda each: each[1].problem is not None)
        live = {details.revision: details for pod, details in by_problem if not pod.terminating}
        # A rollout begins when a revision's first pod appears. The newest pod does not identify the current
        # revision, because the old revision still replaces its pods while a rollout is stuck.
        sample, event = pods[0][1] if pods and not workload.revisions else None, None
        recorded = self._list_recorded(sample.namespace, sample.workload) if sample else []
        for revision, details in oldest.items():
            new = _Revision(details, details.created_at + _RESOLUTION)
            if revision in workload.present or (workload.revisions and new.at < workload.revisions[-1].at):
                continue
            # With the Recreate strategy, a rollout begins earlier, by stopping all of the old pods.
            is_recreated = live.keys() == {revision} and workload.live_at
            was_scaled_to_zero = not workload.present and new.at > workload.scanned_at + _MAX_RECREATE_GAP
            began_at = workload.live_at - _RESOLUTION if is_recreated and not was_scaled_to_zero else new.at
            event = self._switch_revision(workload, new, min(began_at, new.at))
            if not recorded:
                self._add_event(event, now)
        if recorded:
            self._add_event(_catch_up(workload, recorded, event), now)
        workload.present = tuple(oldest)
        if not live:
            return
        # Undoing a stuck rollout creates no pod. It only removes the pods of the new revision.
        if workload.revisions[-1].sample.revision not in oldest:
            restored = _Revision(max(live.values(), key=lambda d: d.created_at), now)
            self._add_event(self._switch_revision(workload, restored, now), now)
        current = workload.revisions[-1]
        if (sample := live.get(current.sample.revision)) is not None:
            # Keep the first image IDs that are reported. Keep the manager unless this report names one.
            known = current.sample
            manager = known if sample.managed_by == UNKNOWN_MANAGER else sample
            current.sample = msgspec.structs.replace(
                sample,
                image_ids=known.image_ids or sample.image_ids,
                managed_by=manager.managed_by,
                can_undo=manager.can_undo,
                stored_revisions=manager.stored_revisions,
            )

    def _add_event(self, event: _Event | None, now: float) -> None:
        if event is not None:
            self._events.append(dataclasses.replace(event, seen_at=now))

    def _switch_revision(self, workload: _Workload, new: _Revision, at: float) -> _Event | None:
        """Make a revision the current one, and return the rollout that this implies."""
        revisions, event = workload.revisions, None
        hashes = [each.sample.revision for each in revisions]
        if hashes[-1:] == [new.sample.revision]:
            return None  # The workload was scaled up from zero.
        if revisions:
            differences = _list_differences(revisions[-1].sample.template, new.sample.template)
            event = _Event(at, ROLLED_OUT, workload, new, revisions[-1], differences)
            if new.sample.revision in hashes:
                event.action = ROLLOUT_UNDONE
                del revisions[hashes.index(new.sample.revision) :]
            else:
                event.earlier = tuple(revisions)
        elif new.at > self._scanned_at - _MAX_REPORT_DELAY:
            # The workload is new, rather than one that was already running when the operator connected.
            event = _Event(at, ROLLED_OUT, workload, new)
        revisions.append(new)
        del revisions[:-_MAX_REVISIONS]
        return event

    def _update_failure(self, workload: _Workload, live: _Pods, now: float, *, has_healthy: bool) -> None:
        failing = [
            (pod, details, problem) for pod, details in live if (problem := _find_failure(details, now))
        ]
        if workload.failure and not failing and not has_healthy:
            # Replacing the failing pods does not end a failure until one of the new pods is ready.
            failing = [(pod, details, details.problem) for pod, details in live if details.problem]
        if not failing:
            workload.failure = None
            workload.never_ran = bool(live) and all(details.never_ran for _, details in live)
            return
        failing.sort(key=lambda each: each[1].created_at, reverse=True)
        times = [problem.at + _RESOLUTION for *_, problem in failing]
        never_ran = all(details.never_ran for _, details, _ in failing)
        if workload.failure:
            # Kubernetes shows only the latest state, so remember the first crash, and that a pod has run.
            since, workload.never_ran = workload.failure.since, never_ran and workload.never_ran
        else:
            since, workload.never_ran = min(times), never_ran
            self._events.append(_Event(since, PODS_FAILING, workload, workload.revisions[-1]))
        trials = [_find_trial(d, p, now) for _, d, p in failing if p.kind == CRASHED or now < p.fails_from]
        workload.failed_pods = tuple(pod.uid for pod, *_ in failing[:MAX_LISTED_PODS])
        workload.failure = FailingWorkload(
            services=workload.services,
            since=since,
            latest=max(times),
            tried_at=max(trials, default=None),
            count=len(failing),
            pods=[_describe_pod(*each) for each in failing[:MAX_LISTED_PODS]],
        )

    def describe_workloads(self, is_down: Callable[[ServiceKey], object]) -> WorkloadReport:
        workloads = list(self._workloads.values()) if self._is_current else []
        stopped = {key for each in workloads if not each.pods for key in each.services if is_down(key)}
        if stopped:
            stopped -= {key for each in workloads if each.pods for key in each.services}
        return WorkloadReport(
            is_current=self._is_current,
            failing=[each.failure for each in workloads if each.failure][:MAX_FAILING_WORKLOADS],
            scaled_to_zero=sorted(stopped),
            events=[_describe_event(event) for event in self._events],
        )

    def list_recent_rollouts(self, now: float) -> list[WorkloadEvent]:
        """Return the rollouts whose descriptions can still change. Failures have no ``seen_at`` time."""
        return [_describe_event(event) for event in self._events if now - event.seen_at < _SETTLING_TIME]

    def list_evidence(self, names: Collection[str]) -> list[WorkloadEvidence]:
        """Describe the workloads that serve, or have served, the services that have the given names."""
        workloads = self._workloads.items() if self._is_current else ()
        return [found for key, each in workloads for found in _describe_evidence(*key, each, names)]


def _catch_up(workload: _Workload, recorded: list[WorkloadEvent], latest: _Event | None) -> _Event | None:
    """For a workload that is seen for the first time, return any rollout that the history has missed."""
    last, revisions = recorded[-1], workload.revisions
    is_known = any(revisions[-1].sample.revision in {e.revision, e.working_revision} for e in recorded)
    if is_known and any(each.sample.revision == last.revision for each in revisions):
        # A stuck rollout is still current, even if the old revision has replaced its pods since.
        revisions.sort(key=lambda each: each.sample.revision == last.revision)
        return None
    at, action = max(revisions[-1].at, last.at + _RESOLUTION), ROLLOUT_UNDONE if is_known else ROLLED_OUT
    return latest if latest and not is_known else _Event(at, action, workload, revisions[-1])


def _sort_services(services: Iterable[ServiceKey]) -> list[ServiceKey]:
    return sorted(services, key=lambda key: (":" in key.name, key))


def _describe_evidence(
    namespace: str, name: str, workload: _Workload, names: Collection[str]
) -> Iterator[WorkloadEvidence]:
    if not any(key.name in names for key in (*workload.services, *workload.served)):
        return
    hashes = [each.sample.revision for each in workload.revisions]
    evidence = WorkloadEvidence(
        namespace=namespace,
        workload=name,
        services=workload.services,
        is_failing=workload.failure is not None,
        cleared_at=max(workload.starts.values(), default=0.0),
        starts=workload.recent_starts,
        untested=hashes[workload.count_cleared(workload.revisions) :],
        never_ran=workload.never_ran,
        pods=[*workload.pods, *workload.failed_pods],
        restorable=_list_restorable(workload.revisions[-1].sample),
    )
    yield evidence
    # A revision that no longer registers a service proves nothing for it, even if its pods are ready.
    for key, revision in workload.served.items():
        if key.name in names and key not in workload.services:
            later = hashes[hashes.index(revision) + 1 :] if revision in hashes else hashes
            cleared_at = workload.starts.get(revision, 0.0)
            yield msgspec.structs.replace(evidence, services=(key,), untested=later, cleared_at=cleared_at)


def _list_restorable(sample: PodDetails) -> list[str] | None:
    if sample.stored_revisions is None:
        return None
    return sample.stored_revisions.split() if sample.can_undo else []


def _record_starts(starts: dict[str, float], healthy: list[PodDetails], now: float) -> None:
    for details in healthy:
        # An application can take a minute to start, pass its probe, and then exit, so count from readiness.
        if now >= max(details.started_at, details.ready_at) + RECOVERY_TIME:
            starts[details.revision] = max(starts.pop(details.revision, 0.0), details.started_at)
    for revision in list(starts)[:-_MAX_REVISIONS]:
        del starts[revision]


def _list_differences(old: str, new: str) -> tuple[str, ...]:
    parts = set(old.split(",")) ^ set(new.split(","))
    return tuple(sorted({each.partition("=")[0] for each in parts}))


def _find_failure(details: PodDetails, now: float) -> PodProblem | None:
    return details.problem if details.problem and details.problem.is_failure(now) else None


def _find_trial(details: PodDetails, problem: PodProblem, now: float) -> float:
    """Return the start of the pod's latest container that has crashed or has had time to recover, or 0."""
    return max(problem.started_at, details.started_at if now >= details.started_at + RECOVERY_TIME else 0.0)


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
    is_new = event.action == ROLLED_OUT and event.previous is None
    is_restart = event.action == ROLLED_OUT and not is_new and set(event.differences) <= {RESTART_ANNOTATION}
    differences = [each for each in event.differences if each not in {RESTART_ANNOTATION, "image"}]
    if has_new_image and new.images == old.images:
        differences.append("image digest")
    workload = event.workload
    cleared = workload.count_cleared(event.earlier)
    working = event.earlier[cleared - 1].sample if cleared else None
    served = _sort_services({*workload.services, *workload.served})
    return WorkloadEvent(
        at=event.at,
        action=RESTARTED if is_restart and not has_new_image else event.action,
        services=tuple(key for key in served if ":" not in key.name) or tuple(served[:1]),
        namespace=new.namespace,
        workload=new.workload,
        revision=new.revision,
        working_revision=working.revision if working else "",
        images=tuple(image for image in new.images if is_new or image not in old.images),
        previous_images=tuple(image for image in old.images if image not in new.images),
        differences=tuple(differences),
        working_images=working.images if working else (),
        worked_at=workload.starts[working.revision] if working else 0.0,
        managed_by=workload.revisions[-1].sample.managed_by,
        can_undo=workload.revisions[-1].sample.can_undo,
        tool="kubectl" if new.can_undo else "" if new.managed_by == UNKNOWN_MANAGER else new.managed_by,
    )

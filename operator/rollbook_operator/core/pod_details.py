"""Builds the operator's report on a pod's health, and decides when the pod is failing.

A pod can begin or cease to fail merely because time passes. Each problem therefore includes the period in
which it is a failure, and the registry compares that period with its clock.
"""

import datetime as dt
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from rollbook.protocol import PodDetails, PodHealth, PodProblem
from rollbook_common.api.failures import CANNOT_START, CRASHED, NOT_READY, RECOVERY_TIME
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.debug_pods import is_debug_copy
from rollbook_common.kubernetes.mesh_containers import is_mesh_proxy
from rollbook_common.kubernetes.pod_owners import find_workload
from rollbook_common.kubernetes.pod_report_format import ReportedState
from rollbook_common.kubernetes.pods import (
    awaits_readiness_gate,
    count_restarts,
    has_completed,
    has_finished,
    has_lost_readiness,
    is_pod_ready,
    is_terminating,
)
from rollbook_operator.core.application_containers import find_main_container
from rollbook_operator.core.pod_annotations import parse_annotations
from rollbook_operator.core.pod_report_builder import read_pod_state
from rollbook_operator.core.pod_workloads import hash_template, hash_text

type _Object = Mapping[str, Any]

MAX_START_TIME: Final = 600.0
"""Seconds after which a starting pod is considered stuck, like a Deployment's default progress deadline."""
MAX_WARM_UP: Final = 130.0
"""Seconds that a new pod can spend in each phase of its startup before it is considered to be failing.

The phases are waiting for a container to run, and then becoming ready. A pod that never registers stays
unready until the default readiness gate times out, so this value must exceed that timeout.
"""
MAX_UNREADY_TIME: Final = 10.0
"""Seconds for which a pod that has been ready can be unready."""

_MAX_IMAGES: Final = 8
_MAX_IMAGE_LENGTH: Final = 300
_ORDINARY_WAITS: Final = frozenset(
    {"", "ContainerCreating", "PodInitializing", "RestartingAllContainers", "CrashLoopBackOff"}
)
_WATCH_DELAY: Final = 5.0
"""The longest expected time between a change to a pod and the operator's evaluation of it, in seconds."""


def read_pod_health(
    pod: _Object, default_namespace: str, previous: PodDetails | None = None, now: float = 0.0
) -> PodHealth:
    """Return the report on a pod, given the details that were last reported for it."""
    # OpenKruise updates a pod in place, by changing its revision and restarting its containers. From then on,
    # it is treated as a new pod.
    created_at = previous.created_at if previous else 0.0
    if previous and previous.revision != find_workload(pod["metadata"])[1]:
        created_at = max(now - _WATCH_DELAY, previous.started_at + 1, created_at + 1)
    return PodHealth(
        uid=pod["metadata"]["uid"],
        ready=is_pod_ready(pod),
        restarts=count_restarts(pod),
        # A Job's pod becomes unready when it completes, which is not a failure.
        terminating=has_completed(pod) or is_terminating(pod),
        details=read_pod_details(pod, default_namespace, created_at),
    )


def read_pod_details(pod: _Object, default_namespace: str, created_at: float = 0.0) -> PodDetails | None:
    """Return the details of a pod, or ``None`` if it has finished or is expected to, like that of a Job."""
    metadata, spec = pod["metadata"], pod.get("spec") or {}
    is_long_running = spec.get("restartPolicy", "Always") == "Always" and not is_debug_copy(pod)
    if not is_long_running or not spec.get("containers") or has_finished(pod):
        return None
    workload, revision = find_workload(metadata)
    containers = [
        each
        for each in (*spec["containers"], *(spec.get("initContainers") or ()))
        if each.get("name") != SIDECAR_CONTAINER and not is_mesh_proxy(each)
    ]
    status, names = pod.get("status") or {}, {each.get("name") for each in containers}
    everything = [*(status.get("containerStatuses") or ()), *(status.get("initContainerStatuses") or ())]
    by_name = {each.get("name"): each for each in everything}
    statuses = [each for each in everything if each.get("name") in names]
    image_ids = [each.get("imageID") or "" for each in statuses]
    is_ready = read_pod_state(pod) is ReportedState.READY and not awaits_readiness_gate(pod)
    config = parse_annotations(pod, default_namespace)
    original = _parse_time(metadata.get("creationTimestamp"))
    updated_at = created_at if created_at > original else 0.0
    problem = _find_problem(pod, statuses, updated_at, is_ready=is_ready)
    main = by_name.get(find_main_container(metadata, spec), {})
    started_at = _parse_time(_get_state(main, "running").get("startedAt"))
    if started_at < updated_at:
        is_ready = False  # The container of the previous revision is still running.
    return PodDetails(
        namespace=metadata["namespace"],
        name=metadata["name"],
        rollbook_namespace=default_namespace if isinstance(config, list) else config.namespace,
        workload=workload,
        revision=revision,
        template=hash_template(pod, containers, revision),
        images=tuple(each.get("image", "")[:_MAX_IMAGE_LENGTH] for each in containers[:_MAX_IMAGES]),
        image_ids=hash_text(" ".join(image_ids)) if image_ids and all(image_ids) else "",
        created_at=updated_at or original,
        ready_at=_parse_time(_find_condition(pod, "Ready").get("lastTransitionTime")) if is_ready else 0.0,
        problem=problem,
        started_at=started_at,
        never_ran=_has_never_run(problem, statuses, by_name.get(SIDECAR_CONTAINER, {})),
    )


def _has_never_run(problem: PodProblem | None, statuses: list[_Object], sidecar: _Object) -> bool:
    if problem is not None and problem.kind == CANNOT_START:
        return problem.detail != "PostStartHookError"  # The container was running while its hook failed.
    if problem is not None and problem.detail == "StartError":
        return True  # The container runtime could not execute the command.
    # A sidecar delays the application until its configuration files are complete, so a configuration can be
    # the reason for that wait.
    awaits_files = _has_run(sidecar) and not sidecar.get("started")
    return not awaits_files and not any(map(_has_run, statuses))


def _has_run(status: _Object) -> bool:
    return bool(_get_state(status, "running") or _get_state(status, "terminated") or status.get("lastState"))


def _find_problem(
    pod: _Object, statuses: list[_Object], updated_at: float, *, is_ready: bool
) -> PodProblem | None:
    created_at = updated_at or _parse_time(pod["metadata"].get("creationTimestamp"))
    changed_at = max(_parse_time(_find_condition(pod, "Ready").get("lastTransitionTime")), created_at)
    for status in statuses:
        if (reason := _get_state(status, "waiting").get("reason", "")) not in _ORDINARY_WAITS:
            return PodProblem(kind=CANNOT_START, detail=reason, at=changed_at)

    crashes = [crash for each in statuses if (crash := _find_crash(each, updated_at))]
    crash = max(crashes, key=lambda each: each.at, default=None)
    if is_ready:
        return crash
    # If the pod has been unready ever since the crash, it has not recovered, however long ago that was.
    if crash is not None and (not crash.fails_until or changed_at < crash.fails_until):
        return msgspec.structs.replace(crash, fails_until=0.0)
    if has_lost_readiness(pod):
        due = max(changed_at + MAX_UNREADY_TIME, updated_at + MAX_WARM_UP)
        return PodProblem(kind=NOT_READY, at=changed_at, fails_from=due)
    # A pod without a `startTime` gets here even if it has been ready, and was not failing back then.
    problem = _describe_slow_start(pod, statuses, created_at)
    return msgspec.structs.replace(problem, at=max(problem.at, changed_at))


def _describe_slow_start(pod: _Object, statuses: list[_Object], created_at: float) -> PodProblem:
    if _find_condition(pod, "PodScheduled").get("reason") == "Unschedulable":
        due = created_at + MAX_WARM_UP
        return PodProblem(kind=CANNOT_START, detail="Unschedulable", at=created_at, fails_from=due)
    if not any(_get_state(each, "running") for each in statuses):
        # No container is running, so the pod is waiting for a volume, an image, or its configuration files.
        # Measure that wait from the exit of the latest init container, if there was one.
        finished = [_parse_time(_get_state(each, "terminated").get("finishedAt")) for each in statuses]
        idle_since = max([created_at, *finished])
        return PodProblem(kind=NOT_READY, at=idle_since, fails_from=idle_since + MAX_WARM_UP)
    main = (pod.get("status") or {}).get("containerStatuses") or ()
    # A container has not `started` while the init containers or its startup probe are still running.
    if not main or not all(each.get("started") for each in main):
        return PodProblem(kind=NOT_READY, at=created_at, fails_from=created_at + MAX_START_TIME)
    started_at = max(_parse_time(_get_state(each, "running").get("startedAt")) for each in main)
    probes = [each.get("readinessProbe") or {} for each in pod["spec"]["containers"]]
    delay = max(probe.get("initialDelaySeconds", 0) for probe in probes)
    return PodProblem(kind=NOT_READY, at=started_at, fails_from=started_at + delay + MAX_WARM_UP)


def _find_crash(status: _Object, updated_at: float) -> PodProblem | None:
    """Return a container's latest exit. Any exit code counts, because a failed liveness probe can cause 0."""
    current = _get_state(status, "terminated")
    if current and status.get("ready"):
        return None  # This is an init container that has completed.
    ended = current or (status.get("lastState") or {}).get("terminated")
    if not ended or _parse_time(ended.get("startedAt")) < updated_at:
        return None  # The container has never exited, or an update in place has replaced it.
    reason = ended.get("reason") or "Error"
    restarted_at = _parse_time(_get_state(status, "running").get("startedAt"))
    return PodProblem(
        kind=CRASHED,
        detail=f"exit code {ended.get('exitCode')}" if reason in {"Error", "Completed"} else reason,
        at=_parse_time(ended.get("finishedAt")),
        fails_until=restarted_at + RECOVERY_TIME if restarted_at else 0.0,
        started_at=_parse_time(ended.get("startedAt")),
    )


def _get_state(status: _Object, name: str) -> _Object:
    return (status.get("state") or {}).get(name) or {}


def _find_condition(pod: _Object, name: str) -> _Object:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return next((each for each in conditions if each["type"] == name), {})


def _parse_time(text: str | None) -> float:
    return dt.datetime.fromisoformat(text).timestamp() if text else 0.0

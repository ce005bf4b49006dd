"""Reads a pod's workload and revision, and decides when the pod is failing.

Everything comes from the pod object, so the operator needs no permission to read workloads. A pod can begin
or cease to fail merely because time passes. Each problem therefore includes the period in which it is a
failure, and the registry compares that period with its clock.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import re
from typing import TYPE_CHECKING, Any, Final

import msgspec

from rollbook.protocol import PodDetails, PodProblem
from rollbook_common.api.failures import CANNOT_START, CRASHED, NOT_READY
from rollbook_common.kubernetes.config_mounts import INJECTED_CONTAINERS
from rollbook_common.kubernetes.debug_pods import is_debug_copy
from rollbook_common.kubernetes.extra_services import SERVICES_PREFIX
from rollbook_common.kubernetes.mesh_containers import is_mesh_proxy
from rollbook_common.kubernetes.pod_report_format import ReportedState
from rollbook_common.kubernetes.pods import awaits_readiness_gate
from rollbook_operator.core.pod_annotations import METADATA_PREFIX, PREFIX, parse_annotations
from rollbook_operator.core.pod_report_builder import has_lost_readiness, read_pod_state

if TYPE_CHECKING:
    from collections.abc import Mapping

    _Object = Mapping[str, Any]

MAX_START_TIME: Final = 600.0
"""Seconds after which a starting pod is considered stuck, like a Deployment's default progress deadline."""
MAX_WARM_UP: Final = 130.0
"""Seconds that a new pod can spend in each phase of its startup before it is considered to be failing.

The phases are waiting for a container to run, and then becoming ready. A pod that never registers stays
unready until the default readiness gate times out, so this value must exceed that timeout.
"""
MAX_UNREADY_TIME: Final = 10.0
"""Seconds for which a pod that has been ready can be unready."""
RECOVERY_TIME: Final = 60.0
"""Seconds for which a container must run after a crash before its pod is considered to have recovered.

Readiness alone does not show a recovery, because a failing pod is often ready between crashes.
"""

_MAX_IMAGES: Final = 8
_MAX_IMAGE_LENGTH: Final = 300
_ORDINARY_WAITS: Final = frozenset(
    {"", "ContainerCreating", "PodInitializing", "RestartingAllContainers", "CrashLoopBackOff"}
)
_REPLICA_SET_OWNERS: Final = {"pod-template-hash": "deployment", "rollouts-pod-template-hash": "rollout"}
_TEMPLATE_FIELDS: Final = ("volumes", "serviceAccountName", "securityContext", "nodeSelector", "tolerations")
_OWN_ANNOTATIONS: Final = (PREFIX, METADATA_PREFIX, SERVICES_PREFIX)
_TOKEN_VOLUME: Final = re.compile(r"kube-api-access-\w+")


def read_pod_details(pod: _Object, default_namespace: str) -> PodDetails | None:
    """Return the details of a pod, or ``None`` for a pod that is expected to exit, such as that of a Job."""
    metadata, spec = pod["metadata"], pod.get("spec") or {}
    if spec.get("restartPolicy", "Always") != "Always" or not spec.get("containers") or is_debug_copy(pod):
        return None
    workload, revision = _find_workload(metadata)
    containers = [
        each
        for each in (*spec["containers"], *(spec.get("initContainers") or ()))
        if each.get("name") not in INJECTED_CONTAINERS and not is_mesh_proxy(each)
    ]
    status, names = pod.get("status") or {}, {each.get("name") for each in containers}
    statuses = [*(status.get("containerStatuses") or ()), *(status.get("initContainerStatuses") or ())]
    statuses = [each for each in statuses if each.get("name") in names]
    image_ids = [each.get("imageID") or "" for each in statuses]
    is_ready = read_pod_state(pod) is ReportedState.READY and not awaits_readiness_gate(pod)
    config = parse_annotations(pod, default_namespace)
    return PodDetails(
        namespace=metadata["namespace"],
        name=metadata["name"],
        rollbook_namespace=default_namespace if isinstance(config, list) else config.namespace,
        workload=workload,
        revision=revision,
        template=_hash_template(pod, containers, revision),
        images=tuple(each.get("image", "")[:_MAX_IMAGE_LENGTH] for each in containers[:_MAX_IMAGES]),
        image_ids=_hash_text(" ".join(image_ids)) if image_ids and all(image_ids) else "",
        created_at=_parse_time(metadata.get("creationTimestamp")),
        ready_at=_parse_time(_find_condition(pod, "Ready").get("lastTransitionTime")) if is_ready else 0.0,
        problem=_find_problem(pod, statuses, is_ready=is_ready),
    )


def _hash_template(pod: _Object, containers: list[_Object], revision: str) -> str:
    """Hash a pod's spec, without the parts that differ between pods even if nobody has changed the spec."""
    # The drain hook contains a random secret.
    without_hooks = [{**each, "lifecycle": None} for each in containers]
    # Rollbook's annotations configure the sidecar, so changing one can break a pod. Other annotations are
    # omitted, because `kubectl rollout restart` and network plugins write them.
    annotations = pod["metadata"].get("annotations") or {}
    requested = {name: value for name, value in annotations.items() if name.startswith(_OWN_ANNOTATIONS)}
    parts = [without_hooks, requested, *map(pod["spec"].get, _TEMPLATE_FIELDS)]
    text = msgspec.json.encode(parts, order="sorted").decode()
    # A StatefulSet's volume claims contain the pod's name, and tracing agents inject the ReplicaSet's name.
    text = text.replace(pod["metadata"]["name"], "").replace(revision, "")
    return _hash_text(_TOKEN_VOLUME.sub("", text))


def _find_workload(metadata: _Object) -> tuple[str, str]:
    """Return the workload as kubectl names it, and the hash that identifies its revision."""
    labels = metadata.get("labels") or {}
    owner = next((each for each in metadata.get("ownerReferences") or () if each.get("controller")), None)
    if owner is None:
        return f"pod/{metadata['name']}", ""
    for label, kind in _REPLICA_SET_OWNERS.items():
        if owner["kind"] == "ReplicaSet" and label in labels:
            return f"{kind}/{owner['name'].removesuffix('-' + labels[label])}", labels[label]
    revision = labels.get("controller-revision-hash", "").rpartition("-")[2]
    return f"{owner['kind'].lower()}/{owner['name']}"[:_MAX_IMAGE_LENGTH], revision


def _find_problem(pod: _Object, statuses: list[_Object], *, is_ready: bool) -> PodProblem | None:
    created_at = _parse_time(pod["metadata"].get("creationTimestamp"))
    changed_at = _parse_time(_find_condition(pod, "Ready").get("lastTransitionTime")) or created_at
    for status in statuses:
        if (reason := _get_state(status, "waiting").get("reason", "")) not in _ORDINARY_WAITS:
            return PodProblem(kind=CANNOT_START, detail=reason, at=changed_at)

    crash = max(filter(None, map(_find_crash, statuses)), key=lambda each: each.at, default=None)
    if is_ready:
        return crash
    # If the pod has been unready ever since the crash, it has not recovered, however long ago that was.
    if crash is not None and (not crash.fails_until or changed_at < crash.fails_until):
        return msgspec.structs.replace(crash, fails_until=0.0)
    if has_lost_readiness(pod):
        return PodProblem(kind=NOT_READY, at=changed_at, fails_from=changed_at + MAX_UNREADY_TIME)
    return _describe_slow_start(pod, statuses, created_at)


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


def _find_crash(status: _Object) -> PodProblem | None:
    """Return a container's latest exit. Any exit code counts, because a failed liveness probe can cause 0."""
    current = _get_state(status, "terminated")
    if current and status.get("ready"):
        return None  # This is an init container that has completed.
    ended = current or (status.get("lastState") or {}).get("terminated")
    if not ended:
        return None
    reason = ended.get("reason") or "Error"
    restarted_at = _parse_time(_get_state(status, "running").get("startedAt"))
    return PodProblem(
        kind=CRASHED,
        detail=f"exit code {ended.get('exitCode')}" if reason in {"Error", "Completed"} else reason,
        at=_parse_time(ended.get("finishedAt")),
        fails_until=restarted_at + RECOVERY_TIME if restarted_at else 0.0,
    )


def _get_state(status: _Object, name: str) -> _Object:
    return (status.get("state") or {}).get(name) or {}


def _find_condition(pod: _Object, name: str) -> _Object:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return next((each for each in conditions if each["type"] == name), {})


def _parse_time(text: str | None) -> float:
    return dt.datetime.fromisoformat(text).timestamp() if text else 0.0


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]

"""Interprets a pod: its addresses, its environment variables, and whether it is ready or has stopped.

All programs share these pure functions, so that they interpret pods in the same way.
"""

import datetime as dt
from collections.abc import Mapping
from typing import Any, Final

REGISTERED_CONDITION: Final = "rollbook.io/registered"
"""The readiness gate condition, which becomes true once the pod is registered."""

NOT_LISTED_KEY: Final = "rollbook.io/not-listed"
"""Metadata key that marks the operator's entry for a pod as excluded from all services.

The value is the reason for the exclusion. Annotations cannot set the key, because it contains a slash.
"""

READY_AT_KEY: Final = "rollbook.io/ready-at"
"""Metadata key for the Unix time at which a pod became ready.

The operator sets it in its entries and pod reports, but the registry does not copy it to instances. In a pod
report, the value is ``pending`` until Rollbook's readiness gate opens.
"""

FROM_ZONE_KEY: Final = "rollbook.io/cluster-from-zone"
"""Metadata key that marks a pod whose instance cluster is its node's zone, because it has not chosen one."""


def pod_addresses(status: Mapping[str, Any]) -> tuple[str, ...]:
    """Return all IP addresses of a pod, starting with the primary address."""
    listed = tuple(str(item["ip"]) for item in status.get("podIPs") or [] if item.get("ip"))
    return listed or ((str(status["podIP"]),) if status.get("podIP") else ())


def has_finished(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod has stopped for good. An evicted pod stays in this state until it is deleted."""
    return (pod.get("status") or {}).get("phase") in {"Succeeded", "Failed"}


def is_terminating(pod: Mapping[str, Any]) -> bool:
    return bool(pod["metadata"].get("deletionTimestamp"))


def is_active(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod is starting or running, and is not being deleted."""
    return not has_finished(pod) and not is_terminating(pod)


def has_completed(pod: Mapping[str, Any]) -> bool:
    """Return whether a pod such as that of a Job has succeeded, even if its sidecar is still stopping."""
    status = pod.get("status") or {}
    # Even a successful exit can trigger a RestartAllContainers rule, in which case the pod runs again.
    if _condition_statuses(pod).get("AllContainersRestarting") == "True" or status.get("phase") == "Pending":
        return False
    states = [each.get("state") or {} for each in status.get("containerStatuses") or ()]
    exit_codes = {(state.get("terminated") or {}).get("exitCode") for state in states}
    return exit_codes == {0} and pod["spec"].get("restartPolicy", "Always") != "Always"


def has_lost_readiness(pod: Mapping[str, Any]) -> bool:
    """Return whether an unready pod was ready earlier, even if that was before the operator started.

    The kubelet adds the Ready condition at the pod's ``startTime``. If the condition has changed since then
    and is false now, it must have been true in between.
    """
    status = pod.get("status") or {}
    ready: Mapping[str, str] = next((c for c in status.get("conditions") or [] if c["type"] == "Ready"), {})
    if not (status.get("startTime") and ready.get("lastTransitionTime")):
        return False
    elapsed = dt.datetime.fromisoformat(ready["lastTransitionTime"]) - dt.datetime.fromisoformat(
        status["startTime"]
    )
    return elapsed.total_seconds() > 1  # both timestamps are truncated to whole seconds


def is_pod_ready(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod is ready, ignoring Rollbook's own readiness gate."""
    conditions = _condition_statuses(pod)
    if not awaits_readiness_gate(pod):
        return conditions.get("Ready") == "True"
    return conditions.get("ContainersReady") == "True" and are_other_gates_open(pod)


def read_ready_time(pod: Mapping[str, Any], *, includes_own_gate: bool) -> int:
    """Return the Unix time at which a ready pod met its last readiness condition, or 0 if it is unknown."""
    gates = {gate["conditionType"] for gate in pod["spec"].get("readinessGates") or []}
    kinds = {"ContainersReady", *(gates if includes_own_gate else gates - {REGISTERED_CONDITION})}
    times = [
        int(dt.datetime.fromisoformat(each["lastTransitionTime"]).timestamp())
        for each in (pod.get("status") or {}).get("conditions") or []
        if each["type"] in kinds and each["status"] == "True" and each.get("lastTransitionTime")
    ]
    return max(times, default=0)


def are_other_gates_open(pod: Mapping[str, Any]) -> bool:
    conditions = _condition_statuses(pod)
    gates = {gate["conditionType"] for gate in pod["spec"].get("readinessGates") or []}
    return all(conditions.get(kind) == "True" for kind in gates - {REGISTERED_CONDITION})


def count_restarts(pod: Mapping[str, Any]) -> int:
    """Return the total restarts of a pod's containers, including init containers and native sidecars."""
    status = pod.get("status") or {}
    containers = [*(status.get("containerStatuses") or ()), *(status.get("initContainerStatuses") or ())]
    return sum(container.get("restartCount") or 0 for container in containers)


def awaits_readiness_gate(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod has a :data:`REGISTERED_CONDITION` readiness gate that is not yet true."""
    gates = (pod.get("spec") or {}).get("readinessGates") or []
    return (
        any(g.get("conditionType") == REGISTERED_CONDITION for g in gates)
        and _condition_statuses(pod).get(REGISTERED_CONDITION) != "True"
    )


def read_environment(container: Mapping[str, Any]) -> dict[str, str]:
    """Return a container's environment variables by name. A ``valueFrom`` variable has an empty value."""
    return {str(each.get("name")): each.get("value") or "" for each in container.get("env") or ()}


def _condition_statuses(pod: Mapping[str, Any]) -> dict[str, str]:
    return {c["type"]: c["status"] for c in (pod.get("status") or {}).get("conditions") or []}

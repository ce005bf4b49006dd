"""Extracts addresses and readiness from pod objects.

The operator, the webhook and ``rollbook diff`` share these pure functions so that they interpret pods in the
same way.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

REGISTERED_CONDITION: Final = "rollbook.io/registered"
"""The readiness gate condition, which becomes true once the pod is registered."""

NOT_LISTED_KEY: Final = "rollbook.io/not-listed"
"""Metadata key that marks the operator's entry for a pod as excluded from all services.

The value is the reason for the exclusion. Registries from the first release do not recognize the key and show
the entry as disabled. Annotations cannot set the key, because it contains a slash.
"""


def pod_addresses(status: Mapping[str, Any]) -> tuple[str, ...]:
    """Return all IP addresses of a pod, starting with the primary address."""
    listed = tuple(str(item["ip"]) for item in status.get("podIPs") or [] if item.get("ip"))
    return listed or ((str(status["podIP"]),) if status.get("podIP") else ())


def is_pod_ready(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod is ready, ignoring Rollbook's own readiness gate."""
    conditions = _condition_statuses(pod)
    if not awaits_readiness_gate(pod):
        return conditions.get("Ready") == "True"
    return conditions.get("ContainersReady") == "True" and are_other_gates_open(pod)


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


def _condition_statuses(pod: Mapping[str, Any]) -> dict[str, str]:
    return {c["type"]: c["status"] for c in (pod.get("status") or {}).get("conditions") or []}

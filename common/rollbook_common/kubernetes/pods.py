"""Extracts addresses and readiness from pod objects, and recognizes debug copies.

The operator, the webhook and ``rollbook diff`` share these pure functions so that they interpret pods in the
same way.
"""

from __future__ import annotations

import re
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

_CLUSTER_LABEL_PREFIXES = ("topology.kubernetes.io/", "security.istio.io/", "service.istio.io/")
_KUBECTL_MANAGER = re.compile(r"(?:kubectl|oc)(?:[.-]?\d[\d.]*)?(?:\.exe)?")


def pod_addresses(status: Mapping[str, Any]) -> tuple[str, ...]:
    """Return all IP addresses of a pod, starting with the primary address."""
    listed = tuple(str(item["ip"]) for item in status.get("podIPs") or [] if item.get("ip"))
    return listed or ((str(status["podIP"]),) if status.get("podIP") else ())


def is_pod_ready(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod is ready, ignoring Rollbook's own readiness gate."""
    conditions = _condition_statuses(pod)
    if not awaits_readiness_gate(pod):
        return conditions.get("Ready") == "True"
    gates = {gate["conditionType"] for gate in pod["spec"]["readinessGates"]} - {REGISTERED_CONDITION}
    return all(conditions.get(kind) == "True" for kind in {"ContainersReady", *gates})


def awaits_readiness_gate(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod has a :data:`REGISTERED_CONDITION` readiness gate that is not yet true."""
    gates = (pod.get("spec") or {}).get("readinessGates") or []
    return (
        any(g.get("conditionType") == REGISTERED_CONDITION for g in gates)
        and _condition_statuses(pod).get(REGISTERED_CONDITION) != "True"
    )


def _condition_statuses(pod: Mapping[str, Any]) -> dict[str, str]:
    return {c["type"]: c["status"] for c in (pod.get("status") or {}).get("conditions") or []}


def is_debug_copy(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod was created by ``kubectl debug --copy-to`` and no Service can select it.

    A debug copy can inherit the original's annotations, but it has no labels and no owner. Its field manager
    is plain ``kubectl``, whereas other commands use longer names such as ``kubectl-create``.
    """
    metadata = pod["metadata"]
    writes = metadata.get("managedFields") or []
    fields = [write.get("fieldsV1") or {} for write in writes]
    return (
        not metadata.get("ownerReferences")
        and any(
            _KUBECTL_MANAGER.fullmatch(write.get("manager") or "")
            and write.get("operation") == "Update"
            and not write.get("subresource")
            and "f:spec" in written
            for write, written in zip(writes, fields, strict=True)
        )
        and not any("f:labels" in (written.get("f:metadata") or {}) for written in fields)
    )


def has_no_owner_or_labels(metadata: Mapping[str, Any]) -> bool:
    """Return whether a pod might be a ``kubectl debug`` copy, ignoring automatically added labels."""
    labels: Mapping[str, str] = metadata.get("labels") or {}
    return not metadata.get("ownerReferences") and all(
        label.startswith(_CLUSTER_LABEL_PREFIXES) for label in labels
    )

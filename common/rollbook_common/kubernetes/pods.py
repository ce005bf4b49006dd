"""Extracts addresses, ports and readiness from pod objects.

The operator, the webhook and ``rollbook diff`` share these pure functions so that they interpret pods in the
same way.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rollbook.model.identifiers import MAX_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

REGISTER: Final = "rollbook.io/register"
SERVICE: Final = "rollbook.io/service"
PORT: Final = "rollbook.io/port"
NAMESPACE: Final = "rollbook.io/namespace"
GROUP: Final = "rollbook.io/group"

SERVICE_LABELS: Final = ("app.kubernetes.io/name", "app")
"""Labels that provide the service name when the annotation is missing, in order of precedence."""

ACCEPTED_PORT: Final = (
    "a port number between 1 and 65535, a container port name, or a list such as http=8080,grpc=9090"
)

REGISTERED_CONDITION: Final = "rollbook.io/registered"
"""The readiness gate condition, which becomes true once the pod is registered."""

NOT_LISTED_KEY: Final = "rollbook.io/not-listed"
"""Metadata key that marks the operator's entry for a pod as excluded from all services.

The value is the reason for the exclusion. Registries from the first release do not recognize the key and show
the entry as disabled. Annotations cannot set the key, because it contains a slash.
"""

_CLUSTER_LABEL_PREFIXES = ("topology.kubernetes.io/", "security.istio.io/", "service.istio.io/")
_KUBECTL_MANAGER = re.compile(r"(?:kubectl|oc)(?:[.-]?\d[\d.]*)?(?:\.exe)?")

_PORT_PART = re.compile(r"(?:(?P<name>[0-9A-Za-z][0-9A-Za-z._-]{0,62})=)?(?P<port>[0-9A-Za-z][0-9A-Za-z-]*)")


class InstancePort(NamedTuple):
    name: str
    number: int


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


def service_from_labels(labels: Mapping[str, str]) -> str:
    return next((labels[label] for label in SERVICE_LABELS if labels.get(label)), "")


def declared_ports(spec: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the ports declared by the pod's regular containers and native sidecars."""
    containers: Iterable[Mapping[str, Any]] = [
        *(spec.get("containers") or []),
        *(c for c in spec.get("initContainers") or [] if c.get("restartPolicy") == "Always"),
    ]
    return [port for container in containers for port in container.get("ports") or []]


def parse_pod_ports(annotated: str | None, spec: Mapping[str, Any]) -> tuple[InstancePort, ...]:
    """Return the ports from the annotation or, if it is missing, the pod's only declared TCP port.

    Raises:
        ValueError: the ports are invalid or ambiguous. The message describes the accepted format.
    """
    declared = declared_ports(spec)
    if annotated is None:
        numbers = {p["containerPort"] for p in declared if p.get("protocol", "TCP") == "TCP"}
        if len(numbers) != 1:
            raise ValueError(
                f"{ACCEPTED_PORT}; the annotation is required because the pod declares "
                f"{len(numbers)} TCP ports"
            )
        return (InstancePort("", numbers.pop()),)
    by_name = {p["name"]: p["containerPort"] for p in declared if p.get("name")}
    result = []
    parts = [part.strip() for part in annotated.split(",")]
    for part in parts:
        found = _PORT_PART.fullmatch(part)
        if found is None or (len(parts) > 1 and not found["name"]):
            raise ValueError(ACCEPTED_PORT)
        result.append(InstancePort(found["name"] or "", _parse_port_number(found["port"], by_name)))
    if len({p.name for p in result}) < len(result) or len({p.number for p in result}) < len(result):
        raise ValueError("a list without duplicate names or port numbers")
    return tuple(result)


def _parse_port_number(text: str, by_name: Mapping[str, int]) -> int:
    if text.isascii() and text.isdigit():
        number = int(text[:10])
        if not 1 <= number <= MAX_PORT:
            raise ValueError(ACCEPTED_PORT)
        return number
    if text not in by_name:
        raise ValueError(f"{ACCEPTED_PORT} (declared port names: {', '.join(sorted(by_name)) or 'none'})")
    return by_name[text]

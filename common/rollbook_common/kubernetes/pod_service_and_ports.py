"""Determines a pod's service name and ports from its annotations, labels, and containers.

The operator, the webhook and ``rollbook diff`` share these functions so that they agree about each pod.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from rollbook.model.identifiers import MAX_PORT
from rollbook_common.kubernetes.mesh_containers import is_mesh_proxy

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

_PORT_PART = re.compile(r"(?:(?P<name>[0-9A-Za-z][0-9A-Za-z._-]{0,62})=)?(?P<port>[0-9A-Za-z][0-9A-Za-z-]*)")


class InstancePort(NamedTuple):
    name: str
    number: int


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
        # The ports that a mesh proxy declares for itself must not make the application's port ambiguous.
        application = {
            kind: [container for container in spec.get(kind) or [] if not is_mesh_proxy(container)]
            for kind in ("containers", "initContainers")
        }
        declared = declared_ports(application) or declared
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

"""Determines why a pod cannot have a sidecar.

The webhook skips such pods, and the operator names the obstacle in its Events.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER

MIRROR_ANNOTATION: Final = "kubernetes.io/config.mirror"  # marks static pods

OS_LABELS: Final = ("kubernetes.io/os", "beta.kubernetes.io/os")

DRAIN_SECRET_VARIABLE: Final = "ROLLBOOK_DRAIN_SECRET"  # noqa: S105  # a variable name, not a secret


class InjectionObstacle(NamedTuple):
    """A reason that the sidecar cannot be injected into a pod.

    Attributes:
        reason: ``host_network``, ``windows``, ``static``, ``name_taken``, or ``no_room``.
        expected: Whether this kind of pod never supports a sidecar. If so, an Event is recorded only if the
            pod explicitly requests one with an annotation other than ``register``.
    """

    reason: str
    text: str
    expected: bool = True


def find_obstacle(metadata: Mapping[str, Any], spec: Mapping[str, Any]) -> InjectionObstacle | None:
    """Return the reason, other than a lack of resources, that the pod cannot have a sidecar."""
    if spec.get("hostNetwork"):
        return InjectionObstacle("host_network", "the pod uses the host network")
    if requires_windows(spec):
        return InjectionObstacle("windows", "Windows pods are not supported")
    if MIRROR_ANNOTATION in (metadata.get("annotations") or {}):
        # The API server rejects static pods that mount a service account token.
        return InjectionObstacle("static", "static pods are not supported")
    present = find_sidecar(spec)
    if present is not None and not read_drain_secret(present):
        text = f"the pod already has a container named {SIDECAR_CONTAINER}"
        return InjectionObstacle("name_taken", text, expected=False)
    return None


def requires_windows(spec: Mapping[str, Any]) -> bool:
    if (spec.get("os") or {}).get("name") == "windows":
        return True
    if "windows" in {(spec.get("nodeSelector") or {}).get(label) for label in OS_LABELS}:
        return True
    node = (spec.get("affinity") or {}).get("nodeAffinity") or {}
    required = node.get("requiredDuringSchedulingIgnoredDuringExecution") or {}
    # A node only needs to match one term, so the pod requires Windows only if every term does.
    terms = [term.get("matchExpressions") or [] for term in required.get("nodeSelectorTerms") or []]
    return bool(terms) and all(
        any(
            rule.get("key") in OS_LABELS
            and rule.get("operator") == "In"
            and rule.get("values") == ["windows"]
            for rule in term
        )
        for term in terms
    )


def find_sidecar(spec: Mapping[str, Any]) -> Mapping[str, Any] | None:
    containers = [*(spec.get("initContainers") or []), *(spec.get("containers") or [])]
    return next((each for each in containers if each.get("name") == SIDECAR_CONTAINER), None)


def read_drain_secret(sidecar: Mapping[str, Any]) -> str:
    """Return an injected sidecar's drain secret, or an empty string if another tool added the container."""
    found = (
        item.get("value") for item in sidecar.get("env") or [] if item.get("name") == DRAIN_SECRET_VARIABLE
    )
    return next(found, None) or ""

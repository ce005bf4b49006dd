"""Chooses the injected sidecar's user and privileges."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

OPENSHIFT_ANNOTATION: Final = "openshift.io/scc"  # names the pod's security context constraints

SIDECAR_USER_ID: Final = 65532


def make_security_context(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], mesh: Sequence[Mapping[str, Any]] = ()
) -> dict[str, Any]:
    """Build a security context that satisfies the ``restricted`` Pod Security Standard.

    The sidecar reuses another container's user ID if one is set, because a namespace may allow only a certain
    range of IDs, as in OpenShift. It does not reuse the ID of the ``mesh`` containers that start before it,
    because traffic from a proxy's user bypasses the mesh.
    """
    result: dict[str, Any] = {
        "runAsNonRoot": True,
        "readOnlyRootFilesystem": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
    }
    containers = [*(spec.get("containers") or []), *(spec.get("initContainers") or [])]
    contexts = [container.get("securityContext") or {} for container in containers]
    seccomp = {"type": "RuntimeDefault"}
    # Some OpenShift security context constraints do not allow a seccomp profile to be specified.
    if OPENSHIFT_ANNOTATION not in (metadata.get("annotations") or {}) or any(
        context.get("seccompProfile") == seccomp for context in contexts
    ):
        result["seccompProfile"] = seccomp
    if (spec.get("securityContext") or {}).get("runAsUser"):
        return result  # the sidecar inherits the pod's user
    contexts = [container.get("securityContext") or {} for container in containers if container not in mesh]
    own = next((context for context in contexts if context.get("runAsUser")), None)
    if own is None:
        return result | {"runAsUser": SIDECAR_USER_ID, "runAsGroup": SIDECAR_USER_ID}
    return result | {key: own[key] for key in ("runAsUser", "runAsGroup") if own.get(key) is not None}

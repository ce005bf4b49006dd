"""Builds the container that runs `drain_guard_program` in the pod of a Nacos client."""

from __future__ import annotations

from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final

from rollbook_common.kubernetes.config_mounts import GUARD_CONTAINER
from rollbook_operator.core.injection_obstacles import DRAIN_SECRET_VARIABLE
from rollbook_operator.webhook.core.drain_hooks import HOOKS_PORT
from rollbook_operator.webhook.core.sidecar_resources import NoResourcesLeftError, fit_sidecar_resources

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rollbook_operator.webhook.core.drain_hooks import TerminationTimes
    from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies

_RESOURCES: Final = {"requests": {"cpu": "1m", "memory": "8Mi"}, "limits": {"cpu": "50m", "memory": "32Mi"}}

_SOURCE: Final = files("rollbook_common.kubernetes").joinpath("drain_guard_program.py").read_text("utf-8")
GUARD_PROGRAM: Final = _SOURCE.split('"""\n', 1)[1]  # without the docstring


def make_guard_container(
    spec: Mapping[str, Any], sidecar: Mapping[str, Any], times: TerminationTimes, policies: ResourcePolicies
) -> dict[str, Any] | None:
    """Return the guard to inject with this sidecar, or ``None`` if no resources are left for it."""
    with_sidecar = {**spec, "initContainers": [sidecar, *(spec.get("initContainers") or [])]}
    try:
        resources = fit_sidecar_resources(with_sidecar, _RESOURCES, policies)
    except NoResourcesLeftError:
        return None
    return {
        # Two processes can share a port only if they run as the same user.
        **{field: sidecar[field] for field in ("image", "imagePullPolicy", "securityContext")},
        "name": GUARD_CONTAINER,
        "restartPolicy": "Always",
        "command": ["python", "-IS", "-c", GUARD_PROGRAM, str(HOOKS_PORT), f"{times.drain + times.linger:g}"],
        "env": [each for each in sidecar["env"] if each["name"] in {"ROLLBOOK_IP", DRAIN_SECRET_VARIABLE}],
        "resources": resources,
    }

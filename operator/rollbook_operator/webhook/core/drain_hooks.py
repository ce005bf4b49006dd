"""Builds the ``preStop`` hooks, and derives the drain timeout and linger time from the grace period."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rollbook_operator.core.pod_annotations import PodConfig

HOOKS_PORT: Final = 8850
DRAIN_HEADER: Final = "X-Rollbook-Drain"
DEFAULT_GRACE_PERIOD: Final = 30.0  # the Kubernetes default

# Default drain timeout and linger time. Each is also capped at one third of the pod's grace period.
MAX_DRAIN_TIMEOUT: Final = 10.0
MAX_LINGER: Final = 2.0


class TerminationTimes(NamedTuple):
    """The durations that govern pod termination, in seconds.

    Attributes:
        grace: The pod's termination grace period.
        drain: How long the drain hook waits for subscribers to acknowledge the change.
        linger: How long the hook then waits for late requests.
    """

    grace: float
    drain: float
    linger: float


def compute_termination_times(config: PodConfig, grace: float) -> TerminationTimes:
    drain = min(MAX_DRAIN_TIMEOUT, grace / 3) if config.drain_timeout is None else config.drain_timeout
    linger = min(MAX_LINGER, grace / 3) if config.linger is None else config.linger
    return TerminationTimes(grace, drain, linger)


def create_drain_hook_patch(
    spec: Mapping[str, Any], drain_secret: str, *, is_nacos_pod: bool = False
) -> list[dict[str, Any]]:
    """Return the patch that adds the drain hook to each container that has no ``preStop`` hook of its own.

    If the sidecar hangs, the hook uses up the entire grace period. The application then receives SIGTERM only
    2 seconds before it is killed.
    """
    patch: list[dict[str, Any]] = []
    serving = [c for c in spec.get("containers") or [] if c.get("ports") or c.get("readinessProbe")]
    for index, container in enumerate(spec.get("containers") or []):
        lifecycle = container.get("lifecycle") or {}
        if not lifecycle.get("preStop"):
            path = f"/spec/containers/{index}/lifecycle"
            is_auxiliary = is_nacos_pod and serving and container not in serving  # such as a log shipper
            pre_stop = make_drain_hook(
                "/drain/wait?auxiliary" if is_auxiliary else "/drain/wait", drain_secret
            )
            if lifecycle:
                patch.append({"op": "add", "path": f"{path}/preStop", "value": pre_stop})
            else:
                patch.append({"op": "add", "path": path, "value": {"preStop": pre_stop}})
    return patch


def make_drain_hook(path: str, drain_secret: str) -> dict[str, Any]:
    return {
        "httpGet": {
            "path": path,
            "port": HOOKS_PORT,
            "httpHeaders": [{"name": DRAIN_HEADER, "value": drain_secret}],
        }
    }

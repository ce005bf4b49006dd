"""Builds the ``preStop`` hooks, and derives the drain timeout and linger time from the grace period."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from rollbook_common.kubernetes.mesh_containers import is_mesh_proxy
from rollbook_operator.core.pod_annotations import PodConfig

HOOKS_PORT: Final = 8850
DRAIN_HEADER: Final = "X-Rollbook-Drain"
DEFAULT_GRACE_PERIOD: Final = 30.0  # the Kubernetes default

# The sidecar's default drain timeout and linger time. Each is capped at a third of the pod's grace period.
MAX_DRAIN_TIMEOUT: Final = 10.0
MAX_LINGER: Final = 2.0


class TerminationTimes(NamedTuple):
    """The durations that govern pod termination, in seconds.

    Attributes:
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
    spec: Mapping[str, Any], config: PodConfig, drain_secret: str
) -> list[dict[str, Any]]:
    """Return the patch that adds the drain hook to each container that has no ``preStop`` hook of its own.

    If the sidecar hangs, the hook uses up the entire grace period. The application then receives SIGTERM only
    2 seconds before it is killed.
    """
    patch: list[dict[str, Any]] = []
    auxiliary = _find_auxiliary_containers(spec.get("containers") or [], config)
    for index, container in enumerate(spec.get("containers") or []):
        lifecycle = container.get("lifecycle") or {}
        if not lifecycle.get("preStop"):
            path = f"/spec/containers/{index}/lifecycle"
            target = "/drain/wait?auxiliary" if container in auxiliary else "/drain/wait"
            pre_stop = make_drain_hook(target, drain_secret)
            if lifecycle:
                patch.append({"op": "add", "path": f"{path}/preStop", "value": pre_stop})
            else:
                patch.append({"op": "add", "path": path, "value": {"preStop": pre_stop}})
    return patch


def _find_auxiliary_containers(
    containers: list[Mapping[str, Any]], config: PodConfig
) -> list[Mapping[str, Any]]:
    """Return the containers, such as log shippers, that can restart without draining the application.

    An auxiliary container has neither a readiness probe nor a port that receives calls. If the pod's spec
    does not show which container is the application, the result is empty.
    """
    declared = [{port.get("containerPort") for port in c.get("ports") or []} for c in containers]
    all_ports = set().union(*declared)
    registered = {port.number for port in config.ports}
    registered |= {port for extra in config.extra_services for _, port in extra.ports}
    if config.nacos_clients:
        # A Nacos client can register any port, so assume that every declared port receives calls.
        serving_ports, is_application_known = all_ports, bool(all_ports)
    elif registered <= all_ports:
        serving_ports, is_application_known = registered, True
    else:
        serving_ports, is_application_known = all_ports, False
    if not is_application_known and not any(c.get("readinessProbe") for c in containers):
        return []
    # A mesh proxy is never auxiliary, because calls pass through it even though it does not declare the
    # application's ports.
    return [
        container
        for container, ports in zip(containers, declared, strict=True)
        if not (ports & serving_ports or container.get("readinessProbe") or is_mesh_proxy(container))
    ]


def make_drain_hook(path: str, drain_secret: str) -> dict[str, Any]:
    return {
        "httpGet": {
            "path": path,
            "port": HOOKS_PORT,
            "httpHeaders": [{"name": DRAIN_HEADER, "value": drain_secret}],
        }
    }

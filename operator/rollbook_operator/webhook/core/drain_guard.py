"""Builds the container that delays SIGTERM if a Nacos client's pod terminates while its sidecar is down.

Such a pod stays in service without its sidecar, but the kubelet sends SIGTERM as soon as a ``preStop`` hook
fails to connect. The guard therefore listens on the same port as the sidecar. The sidecar binds specific
addresses and the guard binds the wildcard address, so the kernel gives the guard a connection only while the
sidecar is down. The guard only delays its response while the operator takes the pod out of service.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from rollbook_common.kubernetes.config_mounts import GUARD_CONTAINER
from rollbook_operator.core.injection_obstacles import DRAIN_SECRET_VARIABLE
from rollbook_operator.webhook.core.drain_hooks import HOOKS_PORT
from rollbook_operator.webhook.core.sidecar_resources import NoResourcesLeftError, fit_sidecar_resources

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rollbook_operator.webhook.core.drain_hooks import TerminationTimes
    from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies

_RESOURCES: Final = {"requests": {"cpu": "1m", "memory": "8Mi"}, "limits": {"memory": "32Mi"}}

# The program is inline so that it needs nothing but Python from the image. An older sidecar does not share
# its port, and the guard then stays idle. The hooks of all containers share one deadline.
GUARD_PROGRAM: Final = f"""\
import os, signal, socket, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
port, seconds, deadline = int(sys.argv[1]), float(sys.argv[2]), 0
family = socket.AF_INET6 if ":" in os.environ["ROLLBOOK_IP"] else socket.AF_INET
try:
    listener = socket.create_server((b"", port), family=family, reuse_port=True)
except OSError as error:
    print("cannot guard the drain:", error, flush=True)
    signal.pause()
while True:
    try:
        with listener.accept()[0] as connection:
            connection.settimeout(1)
            status = b"503 Service Unavailable"
            if os.environb[b"{DRAIN_SECRET_VARIABLE}"] in connection.recv(4096):
                if time.monotonic() > deadline + 1:
                    deadline = time.monotonic() + seconds
                    print("the sidecar is down; delaying SIGTERM by", seconds, "seconds", flush=True)
                time.sleep(max(0, deadline - time.monotonic()))
                status = b"200 OK"
            connection.sendall(b"HTTP/1.0 " + status + b"\\r\\n\\r\\n")
    except OSError:
        pass
"""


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

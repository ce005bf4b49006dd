"""Builds the volume and mounts through which the sidecar delivers configuration files to a pod's containers.

The volume is a memory-backed ``emptyDir``, because configurations may contain passwords. The files are
world-readable so that they work with any ``runAsUser`` and ``fsGroup``. This is safe because only containers
that mount the volume can reach them.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

from rollbook._shared.configs.files import parse_reload_target
from rollbook_operator import pod_annotations
from rollbook_operator.desired_state import SIDECAR_CONTAINER
from rollbook_operator.webhook.sidecar_resources import MEBI, parse_quantity

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from rollbook_operator.pod_annotations import PodConfig

CONFIG_VOLUME: Final = "rollbook-configs"
CONFIG_DIR: Final = "/etc/rollbook/configs"
"""Mount path of the volume in the sidecar container."""

CONFIG_FILE_MODE: Final = "644"

DEFAULT_CONTAINER_ANNOTATION: Final = "kubectl.kubernetes.io/default-container"

MAX_STARTUP_SECONDS: Final = 86_400
"""How long the startup probe lets the sidecar wait for its configurations.

The limit is high because restarting the sidecar would not help, and the kubelet's restart backoff would delay
the pod further.
"""

FILES_WITHIN_MEMORY_LIMIT: Final = 12
"""The number of files of the maximum size that fit in the sidecar's default memory limit."""

MEMORY_PER_FILE_MIB: Final = 10
"""Covers a file's old and new content in the sidecar and on the volume, and its copy in the cache."""

_PROBE_TIMEOUT: Final = 10

# This is an exec probe because the kubelet includes its output in the pod's Events, which tells users what
# the sidecar is waiting for. The body of an HTTP probe's response would not be shown.
_PROBE_PROGRAM: Final = f"""\
import sys
try:
    state = open("{CONFIG_DIR}/..waiting").read()
except FileNotFoundError:
    state = "the sidecar is starting"
sys.exit(state or None)
"""


def make_config_probe() -> dict[str, Any]:
    """Build the startup probe that delays the application until its configuration files exist."""
    return {
        "exec": {"command": ["python", "-IS", "-c", _PROBE_PROGRAM]},
        "periodSeconds": 1,
        "timeoutSeconds": _PROBE_TIMEOUT,
        "failureThreshold": MAX_STARTUP_SECONDS,
    }


def make_config_volume(name: str, config: PodConfig) -> dict[str, Any]:
    # Each configuration can be up to 1 MiB, and the old and new files briefly coexist during an update.
    size = f"{2 * len(config.configs) + 1}Mi"
    return {
        "name": name,
        "emptyDir": {"medium": "Memory", "sizeLimit": size},
    }


def add_memory_for_files(resources: Mapping[str, Any], config: PodConfig) -> Mapping[str, Any]:
    """Raise the sidecar's memory limit for a pod that mounts many files, because they are never evicted."""
    limits = resources.get("limits") or {}
    limit = parse_quantity(limits.get("memory"))
    extra_files = len(config.configs) - FILES_WITHIN_MEMORY_LIMIT
    if not limit or extra_files <= 0:
        return resources
    memory = f"{math.ceil(limit / MEBI) + extra_files * MEMORY_PER_FILE_MIB}Mi"
    return {**resources, "limits": {**limits, "memory": memory}}


def find_config_volume(sidecar: Mapping[str, Any]) -> str:
    """Return the name of an injected sidecar's configuration volume, or an empty string if it has none."""
    mounts = sidecar.get("volumeMounts") or []
    return next((mount["name"] for mount in mounts if mount.get("mountPath") == CONFIG_DIR), "")


def find_main_container(metadata: Mapping[str, Any], spec: Mapping[str, Any]) -> str:
    """Return the name of the pod's default container, as chosen by ``kubectl logs``."""
    names = [container.get("name", "") for container in spec.get("containers") or []]
    named = (metadata.get("annotations") or {}).get(DEFAULT_CONTAINER_ANNOTATION)
    return str(named) if named in names else next(iter(names), "")


def find_signalled_user(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig
) -> int | None:
    """Return the user ID of the containers that receive the reload signal, if they set the same non-root ID.

    The sidecar must run as that user to be allowed to send the signal.
    """
    if not _reloads_by_signal(config):
        return None
    chosen = config.configs_containers or (find_main_container(metadata, spec),)
    users = {
        (container.get("securityContext") or {}).get("runAsUser")
        for container in spec.get("containers") or []
        if container.get("name") in chosen
    }
    return users.pop() or None if len(users) == 1 else None


def create_mount_patch(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig, volume: str
) -> Iterator[dict[str, Any]]:
    """Yield the operations that mount the volume in the selected containers.

    Container indexes refer to the pod as it is before the sidecar is inserted.
    """
    for path, container in _list_chosen_containers(metadata, spec, config):
        mounts = container.get("volumeMounts") or []
        if any(mount.get("name") == volume or _is_same_path(mount, config) for mount in mounts):
            continue
        mount = {"name": volume, "mountPath": config.configs_path, "readOnly": True}
        if mounts:
            yield {"op": "add", "path": f"{path}/volumeMounts/-", "value": mount}
        else:
            yield {"op": "add", "path": f"{path}/volumeMounts", "value": [mount]}


def find_config_warnings(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig
) -> Iterator[str]:
    """Yield a warning for anything that would prevent a container from receiving its files or reloads."""
    chosen = dict(_list_chosen_containers(metadata, spec, config))
    names = [container.get("name") for container in chosen.values()]
    for name in config.configs_containers:
        if name not in names:
            yield f"{pod_annotations.CONFIGS_CONTAINERS} lists {name}, but the pod has no such container"
    for container in chosen.values():
        for mount in container.get("volumeMounts") or []:
            if _is_same_path(mount, config):
                yield (
                    f"configurations are not mounted in container {container.get('name')}, because volume "
                    f"{mount.get('name')} is already mounted at {config.configs_path}; choose another path "
                    f"with {pod_annotations.CONFIGS_PATH}"
                )
    if _reloads_by_signal(config):
        if not spec.get("shareProcessNamespace"):
            yield (
                f"{pod_annotations.CONFIGS_RELOAD} has no effect: sending a signal requires "
                "shareProcessNamespace: true in the pod spec"
            )
        pod_user = (spec.get("securityContext") or {}).get("runAsUser")
        for container in chosen.values():
            own_user = (container.get("securityContext") or {}).get("runAsUser")
            if not (pod_user if own_user is None else own_user):
                yield (
                    f"{pod_annotations.CONFIGS_RELOAD}: the sidecar cannot signal container "
                    f"{container.get('name')} if it runs as a different user; set a nonzero runAsUser in the "
                    "container's securityContext"
                )


def _list_chosen_containers(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    chosen = config.configs_containers
    if not chosen and _reloads_by_signal(config):
        # Default to the main container, because an unexpected signal could kill others, such as a proxy.
        chosen = (find_main_container(metadata, spec),)
    for kind in ("initContainers", "containers"):
        for index, container in enumerate(spec.get(kind) or []):
            name = container.get("name")
            if name != SIDECAR_CONTAINER and (not chosen or name in chosen):
                yield f"/spec/{kind}/{index}", container


def _is_same_path(mount: Mapping[str, Any], config: PodConfig) -> bool:
    return str(mount.get("mountPath", "")).rstrip("/") == config.configs_path


def _reloads_by_signal(config: PodConfig) -> bool:
    if not config.configs_reload:
        return False
    return bool(parse_reload_target(config.configs_reload, pod_annotations.CONFIGS_RELOAD).signal)

"""Adds a volume to each container of a Spring or Dubbo pod, so that the Nacos snapshot survives a restart.

The client saves every configuration that it reads, and falls back to that snapshot if the registry is
unreachable. Configurations can contain passwords, so each container has a memory-backed volume of its own.
``/dev/shm`` would need no volume, but all containers in a pod share it.
"""

import posixpath
from collections.abc import Callable, Mapping
from typing import Any, Final

from rollbook_common.kubernetes.mesh_containers import is_mesh_proxy
from rollbook_operator.core.env_patch import append_items, append_variables, has_variable
from rollbook_operator.webhook.core.config_volume import make_memory_volume
from rollbook_operator.webhook.core.nested_mounts import get_mount_path

SNAPSHOT_VARIABLE: Final = {"name": "JM_SNAPSHOT_PATH", "value": "/rollbook"}
SNAPSHOT_DIR: Final = f"{SNAPSHOT_VARIABLE['value']}/nacos"

ROOT_SNAPSHOT_DIR: Final = "/root/nacos/config"
"""Clients older than 2.2 always use the home directory, which the webhook can predict only for root."""

_VOLUME_SIZE_MIB: Final = 64


def plan_snapshot_volumes(
    spec: Mapping[str, Any], find_free_name: Callable[[str], str]
) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Return the patch for the pod's containers, and the volumes that they need."""
    patch, volumes = [], []
    for index, container in enumerate(spec.get("containers") or []):
        has_own_snapshot = has_variable(container, SNAPSHOT_VARIABLE["name"])
        if is_mesh_proxy(container) or has_own_snapshot or _is_mounted(container, SNAPSHOT_DIR):
            continue
        directories = [SNAPSHOT_DIR]
        if _can_run_as_root(spec, container):
            if _is_mounted(container, ROOT_SNAPSHOT_DIR):
                continue  # the container already keeps its snapshot or its failover files in a volume
            directories.append(ROOT_SNAPSHOT_DIR)
        name, path = find_free_name(f"rollbook-nacos-{index}"), f"/spec/containers/{index}"
        volumes.append(make_memory_volume(name, _VOLUME_SIZE_MIB))
        patch += append_variables(path, container, [SNAPSHOT_VARIABLE])
        mounts = [{"name": name, "mountPath": directory} for directory in directories]
        patch += append_items(f"{path}/volumeMounts", container.get("volumeMounts"), mounts)
    return patch, volumes


def _can_run_as_root(spec: Mapping[str, Any], container: Mapping[str, Any]) -> bool:
    context = (spec.get("securityContext") or {}) | (container.get("securityContext") or {})
    return not (context.get("runAsNonRoot") or context.get("runAsUser"))


def _is_mounted(container: Mapping[str, Any], directory: str) -> bool:
    """Return whether the container has a volume at, above, or below a directory."""
    paths = map(get_mount_path, container.get("volumeMounts") or [])
    return any(posixpath.commonpath([path, directory]) in {path, directory} for path in paths)

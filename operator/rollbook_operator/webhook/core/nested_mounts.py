"""Finds the volumes that a pod mounts below its configuration files.

A container runtime cannot create a mount point in a read-only volume. The kubelet creates them in advance for
a ConfigMap volume, and the sidecar does the same for Rollbook's volume. A mount point must be a file if a
file is mounted on it, and a directory otherwise.
"""

import posixpath
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import quote

from rollbook_operator.core import pod_annotations

type MountKind = Literal["directory", "file", "unknown"]

_KEY_VOLUMES: Final = ("configMap", "secret", "downwardAPI", "projected")


class MountConflictError(Exception):
    """A mount cannot coexist with the configuration files. The message says why."""


class NestedMount(NamedTuple):
    """A container's mount below the configuration files. The path is relative to their directory."""

    path: str
    kind: MountKind
    volume: str
    container: str


def get_mount_path(mount: Mapping[str, Any]) -> str:
    """Return a mount's normalized path. Kubernetes also accepts paths without a leading slash."""
    return posixpath.normpath("/" + str(mount.get("mountPath", "")).lstrip("/"))


def find_nested_mounts(spec: Mapping[str, Any], container: Mapping[str, Any], root: str) -> list[NestedMount]:
    """Return the container's mounts below ``root``, except for those that are inside another one."""
    mounts = {get_mount_path(mount): mount for mount in container.get("volumeMounts") or []}
    volumes = {volume.get("name"): volume for volume in spec.get("volumes") or []}
    found: list[NestedMount] = []
    # Sorting by components puts each mount directly before the mounts inside it.
    for path in sorted((path for path in mounts if path.startswith(f"{root}/")), key=lambda p: p.split("/")):
        relative, name = path.removeprefix(f"{root}/"), mounts[path].get("name", "")
        if not found or not _contains(found[-1].path, relative):
            found.append(
                NestedMount(
                    relative, _find_kind(mounts[path], volumes.get(name, {})), name, container.get("name", "")
                )
            )
    return found


def check_conflicts(mounts: Sequence[NestedMount], files: Sequence[str], root: str) -> None:
    """Raise :class:`MountConflictError` unless all mount points and files can exist in one directory."""
    file_mounts = {mount.path: mount for mount in mounts if mount.kind == "file"}
    for mount in mounts:
        obstacles = [
            f"the configuration file {file}"
            for file in files
            if _contains(mount.path, file) or _contains(file, mount.path)
        ]
        obstacles += [
            f"the single file that container {other.container} mounts at {root}/{other.path}"
            for other in file_mounts.values()
            if _contains(other.path, mount.path) and (other.path != mount.path or mount.kind == "directory")
        ]
        if mount.path.startswith(".."):
            obstacles.append('the reserved names that start with ".."')
        if obstacles:
            raise MountConflictError(
                f"container {mount.container} mounts volume {mount.volume} at {root}/{mount.path}, which "
                f"collides with {obstacles[0]}; change the mountPath, or move the configuration files with "
                f"{pod_annotations.CONFIGS_PATH}"
            )


def format_mount_points(mounts: Iterable[NestedMount]) -> str:
    """Return the value of the sidecar's ``--configs-mount-points``."""
    # For a mount of an unknown kind, the sidecar creates only the parent directory.
    points = {
        {"file": path, "directory": f"{path}/", "unknown": f"{posixpath.dirname(path)}/"}[kind]
        for path, kind, *_ in mounts
    }
    return ",".join(sorted(map(quote, points - {"/"})))


def _find_kind(mount: Mapping[str, Any], volume: Mapping[str, Any]) -> MountKind:
    sub_path = posixpath.normpath(mount.get("subPath") or ".")
    if mount.get("subPathExpr"):
        return "unknown"
    if sub_path == ".":
        host_type = (volume["hostPath"].get("type") or "") if volume.get("hostPath") else "Directory"
        return "directory" if host_type.startswith("Directory") else "file" if host_type else "unknown"
    source = next((volume[key] for key in _KEY_VOLUMES if volume.get(key)), None)
    if source is None or sub_path.startswith(".."):
        return "unknown"  # depends on what the volume contains when the container starts
    parts = [part for each in source.get("sources") or [] for part in each.values() if part] or [source]
    paths = [
        posixpath.normpath(item.get("path", "")) for part in parts for item in part.get("items") or [part]
    ]
    if any(path.startswith(f"{sub_path}/") for path in paths):
        return "directory"
    # The kubelet mounts an empty directory in place of a key that does not exist.
    is_certain = sub_path in paths or "." in paths
    return "file" if is_certain and not any(part.get("optional") for part in parts) else "unknown"


def _contains(directory: str, path: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")

"""Detects a data directory that survives a restart of the container but not its replacement."""

import re
from pathlib import Path
from typing import Final, NamedTuple

MOUNT_TABLE: Final = Path("/proc/self/mountinfo")

# Docker and Podman name an anonymous volume with 64 random digits. In a pod that mounts nothing at the
# image's VOLUME, containerd creates a similar directory.
_ANONYMOUS_VOLUME: Final = re.compile(r"/[0-9a-f]{64}/(?:_data|volumes/[0-9a-f]{64})$")


def is_on_empty_dir(directory: Path) -> bool:
    """Return whether a directory is on a Kubernetes ``emptyDir`` volume that is backed by the node's disk."""
    return "/kubernetes.io~empty-dir/" in _find_mount(directory).source


def is_on_temporary_volume(directory: Path) -> bool:
    """Return whether a directory is on an anonymous volume or on any kind of ``emptyDir``."""
    mount = _find_mount(directory)
    # An emptyDir that is backed by memory appears as a tmpfs of its own, unlike a directory in /tmp.
    is_in_memory = (mount.type, mount.source) == ("tmpfs", "/") and mount.point in {
        directory,
        directory.parent,
    }
    return is_in_memory or is_on_empty_dir(directory) or bool(_ANONYMOUS_VOLUME.search(mount.source))


class _Mount(NamedTuple):
    point: Path = Path("/")
    source: str = ""
    """The path of the mounted directory within its file system on the host."""
    type: str = ""


def _find_mount(directory: Path) -> _Mount:
    try:
        lines = MOUNT_TABLE.read_text(errors="replace").splitlines()
    except OSError:
        return _Mount()
    listed = (_Mount(Path(row[4]), row[3], row[row.index("-") + 1]) for row in map(str.split, lines))
    mounts = {mount.point: mount for mount in listed}
    directory = directory.resolve()
    return next((mounts[path] for path in (directory, *directory.parents) if path in mounts), _Mount())

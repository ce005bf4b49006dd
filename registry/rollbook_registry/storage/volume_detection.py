"""Detects a data directory that survives a restart of the container but not the replacement of its pod."""

from __future__ import annotations

from pathlib import Path
from typing import Final

MOUNT_TABLE: Final = Path("/proc/self/mountinfo")


def is_on_empty_dir(directory: Path) -> bool:
    """Return whether a directory is on a Kubernetes ``emptyDir`` volume that is backed by the node's disk."""
    try:
        lines = MOUNT_TABLE.read_text(errors="replace").splitlines()
    except OSError:
        return False
    # The fourth field is the mounted directory's path on the node, and the fifth is its mount point.
    sources = {Path(fields[4]): fields[3] for fields in map(str.split, lines)}
    directory = directory.resolve()
    source = next((sources[path] for path in (directory, *directory.parents) if path in sources), "")
    return "/kubernetes.io~empty-dir/" in source

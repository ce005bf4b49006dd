"""Keeps expendable files from filling the volume that the registry needs for its own writes."""

import shutil
from pathlib import Path
from typing import Final

MIB: Final = 1024 * 1024
RESERVED_BYTES: Final = 48 * MIB
"""Room for the write-ahead log and the snapshots of ephemeral instances. Small volumes reserve less."""

MOVE_LEFTOVER_PATTERNS: Final = ("*.db.moved*", "*.db.replaced-*")


def measure_room(directory: Path) -> int:
    """Return the number of bytes that can be written without using the reserve."""
    usage = shutil.disk_usage(directory)
    return max(0, usage.free - min(RESERVED_BYTES, usage.total // 16))


def format_mib(size: int) -> str:
    return f"{-(-size // MIB)} MiB"


def advise_on_space(directory: Path) -> str:
    """Return advice on freeing disk space, listing any files left over from earlier moves."""
    paths = sorted({path for pattern in MOVE_LEFTOVER_PATTERNS for path in directory.glob(pattern)})
    if not paths:
        return "expand the volume"
    files = ", ".join(f"{path} ({format_mib(path.stat().st_size)})" for path in paths)
    return f"expand the volume, or back up and delete what earlier moves have left behind: {files}"

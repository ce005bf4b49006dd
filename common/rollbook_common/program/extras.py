"""Verifies that the optional dependencies of a component are installed.

A user who forgot an extra, as in ``pip install 'rollbook[registry]'``, gets installation instructions at
startup instead of an ``ImportError`` later.
"""

from __future__ import annotations

import importlib.util
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

_UVLOOP: Final = () if sys.platform == "win32" else ("uvloop",)

REQUIRED_MODULES: Final = {
    "registry": ("cryptography", "google.protobuf", "h2", "jwt", "prometheus_client", "pygments", *_UVLOOP),
    "sidecar": ("h2", "prometheus_client"),
    "operator": ("cryptography", "kopf", "kubernetes", "prometheus_client", "yaml", *_UVLOOP),
    "bridge": ("google.protobuf", "h2", "prometheus_client", *_UVLOOP),
}

# Supported versions of the packages whose private APIs are used. The upper bound is exclusive.
SUPPORTED_VERSIONS: Final[dict[str, dict[str, tuple[tuple[int, ...], tuple[int, ...]]]]] = {
    "registry": {"aiohttp": ((3, 14, 4), (3, 15)), "h2": ((4, 4), (4, 5))},
    "sidecar": {"aiohttp": ((3, 14, 4), (3, 15)), "h2": ((4, 4), (4, 5))},
    "operator": {"kopf": ((1, 45, 2), (1, 46))},
    "bridge": {"h2": ((4, 4), (4, 5))},
}


def check_extra_packages(extra: str) -> None:
    if faults := find_package_faults(extra):
        sys.exit(
            f"Cannot start the Rollbook {extra}: {'; '.join(faults)}.\n"
            f"To install its dependencies, run: pip install 'rollbook[{extra}]' "
            f"(in a source checkout: pip install '.[{extra}]')"
        )


def find_package_faults(extra: str) -> list[str]:
    """Describe the missing or unsupported packages of an extra, as clauses for an error message."""
    # Check without importing, because the sidecar loads most of these packages lazily to save memory.
    missing = [name for name in REQUIRED_MODULES[extra] if _find_spec(name) is None]
    faults = [f"{', '.join(missing)} cannot be imported"] if missing else []
    for name, (least, limit) in SUPPORTED_VERSIONS[extra].items():
        found = find_installed_version(name)
        if found and not least <= found < limit:
            versions = f">={_format_version(least)},<{_format_version(limit)}"
            faults.append(f"{name} {_format_version(found)} is not supported (requires {versions})")
    return faults


def find_installed_version(module: str) -> tuple[int, ...]:
    # Avoid importlib.metadata, which would add 1.5 MiB to the memory of every sidecar.
    spec = _find_spec(module)
    if spec is None or not spec.origin:
        return ()
    pattern = re.compile(rf"{module}-([0-9]+(?:\.[0-9]+)*).*\.(?:dist|egg)-info")
    found = (pattern.fullmatch(path.name) for path in Path(spec.origin).parents[1].iterdir())
    return max((tuple(map(int, match[1].split("."))) for match in found if match), default=())


def _find_spec(module: str) -> ModuleSpec | None:
    try:
        return importlib.util.find_spec(module)
    except ModuleNotFoundError:  # the parent package is missing
        return None


def _format_version(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))

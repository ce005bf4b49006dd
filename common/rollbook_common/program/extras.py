"""Verifies that the optional dependencies of a component are installed.

A user who forgot an extra, such as ``registry``, gets installation instructions at startup instead of an
``ImportError`` later.
"""

import importlib.util
import sys
from typing import Final

from rollbook import __version__

_UVLOOP: Final = () if sys.platform == "win32" else ("uvloop",)

REQUIRED_MODULES: Final = {
    "registry": (
        "cryptography",
        "google.protobuf",
        "hpack",
        "jwt",
        "prometheus_client",
        "pygments",
        "zlib_ng",
        *_UVLOOP,
    ),
    "sidecar": ("hpack", "prometheus_client"),
    "operator": ("cryptography", "kopf", "kubernetes", "prometheus_client", *_UVLOOP),
    "bridge": ("google.protobuf", "hpack", "prometheus_client", *_UVLOOP),
}


def check_extra_packages(extra: str) -> None:
    if missing := find_missing_modules(extra):
        sys.exit(
            f"Cannot start the Rollbook {extra}: {', '.join(missing)} cannot be imported.\n"
            f"{format_install_hint(extra)}"
        )


def format_install_hint(*extras: str) -> str:
    """Explain how to install the dependencies of some extras.

    Rollbook is not published on a package index, where anyone could claim its name, so every command must
    install from a path.
    """
    names = ",".join(extras)
    return (
        "To install the missing packages, run one of these commands:\n"
        f"  In a source checkout:      pip install '.[{names}]'\n"
        f"  Next to the release wheel: pip install './rollbook-{__version__}-py3-none-any.whl[{names}]'\n"
        f"  With uv, in a checkout:    uv tool install --reinstall '.[{names}]'\n"
        f"  With pipx, in a checkout:  pipx install --force '.[{names}]'\n"
        "uv and pipx replace the installation, so also list any extras that you already use."
    )


def find_missing_modules(extra: str) -> list[str]:
    # Check without importing, because the sidecar loads most of these packages lazily to save memory.
    return [name for name in REQUIRED_MODULES[extra] if not _is_installed(name)]


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # the parent package is missing
        return False

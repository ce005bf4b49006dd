"""Runs a program as in its image, without the development packages. The argument is its module.

structlog loads ``rich`` and ``greenlet`` if they are installed, which takes 3 MiB and a fifth of a sidecar's
start time.
"""

from __future__ import annotations

import importlib
import sys

if __name__ == "__main__":
    for package in ("greenlet", "rich"):
        sys.modules[package] = None  # type: ignore[assignment]  # Python treats it as not importable
    del sys.argv[0]
    importlib.import_module(sys.argv[0]).main()

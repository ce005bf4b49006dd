"""Runs the module given as the first argument without development packages, as in the container images.

structlog imports ``rich`` and ``greenlet`` if they are installed, which costs 3 MiB and a fifth of the
sidecar's startup time.
"""

import importlib
import sys

if __name__ == "__main__":
    for package in ("greenlet", "rich"):
        sys.modules[package] = None  # type: ignore[assignment]  # makes the import fail
    del sys.argv[0]
    importlib.import_module(sys.argv[0]).main()

"""Keeps libraries from loading what the registry never uses, which would take 4 to 7 MiB."""

from __future__ import annotations

import contextlib
import mimetypes
import os
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

UNUSED_MODULES: Final = ("bz2", "greenlet", "lzma", "rich")
"""shutil and structlog load them if they are installed."""

LIBRARY_VARIABLES: Final = {
    # aiohttp would keep the system's certificates twice. Each TLS connection of the registry has a context
    # with the certificates that it needs.
    "SSL_CERT_FILE": os.devnull,
    # aiohttp's lists of middlewares would load the C++ library.
    "FROZENLIST_NO_EXTENSIONS": "1",
}


@contextlib.contextmanager
def lean_imports() -> Iterator[None]:
    """Applies to the imports within the block. Later ones, and the environment, are as usual."""
    hidden = [name for name in UNUSED_MODULES if name not in sys.modules]
    former = {name: os.environ[name] for name in LIBRARY_VARIABLES if name in os.environ}
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None: not importable
    os.environ.update(LIBRARY_VARIABLES)
    # aiohttp would read the system's table of content types, to serve files.
    type_files, mimetypes.knownfiles = mimetypes.knownfiles, []
    try:
        yield
    finally:
        mimetypes.knownfiles = type_files
        for name in LIBRARY_VARIABLES:
            del os.environ[name]
        os.environ.update(former)
        for name in hidden:
            del sys.modules[name]

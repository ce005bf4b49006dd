"""Keeps libraries from loading what the registry never uses, which would take 5 to 8 MiB."""

from __future__ import annotations

import contextlib
import mimetypes
import os
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

OPTIONAL_MODULES: Final = ("bz2", "greenlet", "lzma", "rich")
"""shutil and structlog load them if they are installed."""

REPLACED_MODULES: Final = ("argparse", "http.server", "socketserver", "wsgiref.simple_server")
"""aiohttp and prometheus_client import classes from them, for a command line and a server of their own."""

LIBRARY_VARIABLES: Final = {
    # aiohttp would keep the system's certificates twice. Each TLS connection of the registry has a context
    # with the certificates that it needs.
    "SSL_CERT_FILE": os.devnull,
    # aiohttp's lists of middlewares would load the C++ library.
    "FROZENLIST_NO_EXTENSIONS": "1",
}


class _EmptyClasses(ModuleType):
    """A module that has an empty class by any name."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return type(name, (), {})


@contextlib.contextmanager
def lean_imports() -> Iterator[None]:
    """Applies to the imports within the block. Later ones, and the environment, are as usual."""
    # None: it cannot be imported.
    substitutes = dict.fromkeys(OPTIONAL_MODULES) | {name: _EmptyClasses(name) for name in REPLACED_MODULES}
    hidden: dict[str, Any] = {name: one for name, one in substitutes.items() if name not in sys.modules}
    former = {name: os.environ[name] for name in LIBRARY_VARIABLES if name in os.environ}
    sys.modules.update(hidden)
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

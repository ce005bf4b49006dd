"""Reduces a server's memory usage by dropping or deferring code that it does not run.

Python stores the annotations of each function in a second function. In the registry, these total 5 MiB.
They are dropped after each import, so that the next module reuses the memory. Classes keep their annotations.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Any, Final, clear_overloads

_LIBRARIES: Final = ("aiohappyeyeballs", "aiohttp", "click", "msgspec", "structlog", "websockets", "yarl")
"""No code needs the annotations of the functions in these libraries, or in Rollbook, at runtime."""

_AIOHTTP_CLIENT: Final = ("client", "client_middleware_digest_auth", "connector", "cookiejar", "tracing")
_RARELY_USED: Final = {
    *("argparse", "idna", "importlib.metadata", "msgspec._json_schema", "pickle"),
    *("structlog.testing", "structlog.threadlocal"),
    *(f"aiohttp.{name}" for name in _AIOHTTP_CLIENT),
}
"""Rollbook and the libraries above import these modules as if the statement had the ``lazy`` keyword."""


class _LeanImporter(SourceFileLoader):
    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        is_affected = name.startswith(("rollbook", *_LIBRARIES))
        spec = PathFinder.find_spec(name, path, target) if is_affected else None
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = cls(name, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__lazy_modules__"] = _RARELY_USED
        super().exec_module(module)
        members = list(vars(module).values())
        classes = [each for each in members if isinstance(each, type) and each.__module__ == self.name]
        for member in members + [value for each in classes for value in vars(each).values()]:
            function = member.fget if type(member) is property else member
            while type(function) in {FunctionType, classmethod, staticmethod}:
                if type(function) is FunctionType and function.__module__ == self.name:
                    function.__annotate__ = None
                function = getattr(function, "__wrapped__", None)
        clear_overloads()  # The typing module stores every `@overload` stub.


def use_lean_imports() -> None:
    """Apply these savings to the modules that the process imports from now on."""
    if _LeanImporter not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _LeanImporter)

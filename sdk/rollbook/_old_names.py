"""Keeps the SDK's old names working.

The constants in :mod:`rollbook.timeouts` were released under other names and in other modules. The stand-in
modules defined here forward both reads and writes, so assigning to ``rollbook.connection.CONNECT_TIMEOUT``
still takes effect.

A function with a renamed argument declares both names, so that type checkers accept both too, and calls
:func:`resolve_alias`.
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, TypeVar

from rollbook import timeouts

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")
U = TypeVar("U")

RELEASED_CONSTANTS: Final = {
    "rollbook.client": {"CLOSE_TIMEOUT": "RELEASE_TIMEOUT", "RETRY": "REFUSAL_RETRY_INTERVAL"},
    "rollbook.connection": {
        "CONNECT_TIMEOUT": "CONNECT_TIMEOUT",
        "BACKOFF_FIRST": "MIN_BACKOFF",
        "BACKOFF_MOST": "MAX_BACKOFF",
        "CLOSE_TIMEOUT": "WEBSOCKET_CLOSE_TIMEOUT",
    },
    "rollbook.directory": {"TIMEOUT": "SERVICE_PAGE_TIMEOUT"},
    "rollbook.session": {
        "PING_AFTER": "PING_IDLE_SECONDS",
        "DEAD_AFTER": "PING_TIMEOUT",
        "BEAT_INTERVAL": "DEFAULT_HEARTBEAT_INTERVAL",
    },
    "rollbook.websocket": {"NEXT_ADDRESS_AFTER": "NEXT_ADDRESS_DELAY", "TRIES": "ATTEMPTS_PER_ADDRESS"},
}


_DEFAULTS: Final = dict(vars(timeouts))


class ReleasedModule(ModuleType):
    def __getattr__(self, name: str) -> Any:
        constants = RELEASED_CONSTANTS[self.__name__]
        if name not in constants:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(timeouts, constants[name])

    def __setattr__(self, name: str, value: object) -> None:
        constants = RELEASED_CONSTANTS[self.__name__]
        if name in constants:
            setattr(timeouts, constants[name], value)
        else:
            super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        # pytest's monkeypatch restores an attribute that is not in `__dict__` by deleting it.
        constants = RELEASED_CONSTANTS[self.__name__]
        if name in constants:
            setattr(timeouts, constants[name], _DEFAULTS[constants[name]])
        else:
            super().__delattr__(name)


def add_released_modules() -> dict[str, ModuleType]:
    """Make the legacy module names importable, and return the modules keyed by their unqualified names."""
    names = [name for name in RELEASED_CONSTANTS if name != "rollbook.client"]
    sys.modules.update({name: ReleasedModule(name) for name in names})
    return {name.rpartition(".")[2]: sys.modules[name] for name in names}


def resolve_alias(
    name: str, value: T | None, alias: str, alias_value: T | None, default: T | None = None
) -> T:
    """Return the argument that the caller passed under either of its names, or else the default.

    Raises:
        TypeError: If the caller used both names, or omitted an argument that has no default.
    """
    if value is not None and alias_value is not None:
        raise TypeError(f"got both {name!r} and its alias {alias!r}; pass only {name!r}")
    for candidate in (value, alias_value, default):
        if candidate is not None:
            return candidate
    raise TypeError(f"missing required argument {name!r}")


def accept_around(factory: Callable[[T], U]) -> Callable[[T], U]:
    """Wrap a strategy factory so that it also accepts ``around``, the old name of ``context``."""

    def create(context: T | None = None, *, around: T | None = None) -> U:
        return factory(resolve_alias("context", context, "around", around))

    return create

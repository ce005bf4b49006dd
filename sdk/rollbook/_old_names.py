"""Backward-compatible aliases for the constants in :mod:`rollbook.timeouts`.

Version 0.1.0 exposed these constants under other names and in other modules. The stand-in modules defined
here forward both reads and writes, so assigning to ``rollbook.connection.CONNECT_TIMEOUT`` still takes
effect.
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any, Final

from rollbook import timeouts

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

"""Support for renamed arguments whose old names still work as keywords.

Functions declare both names explicitly, instead of using a decorator, so that type checkers accept both too.
"""

from __future__ import annotations

from typing import TypeVar

T = TypeVar("T")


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

"""Caches that are keyed by the names and addresses of instances, and that can be cleared together.

After a mass removal, their entries would keep the memory pages of the removed instances in use.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

T = TypeVar("T")

_cache_clearers: Final[list[Callable[[], None]]] = []


def cache_names(maxsize: int) -> Callable[[T], T]:
    """Return a decorator like `functools.lru_cache`, whose cache `clear_name_caches` empties."""

    def decorate(function: T) -> T:
        cached = functools.lru_cache(maxsize)(function)  # type: ignore[arg-type, var-annotated]
        _cache_clearers.append(cached.cache_clear)
        return cached  # type: ignore[return-value]

    return decorate


def clear_name_caches() -> Iterator[None]:
    """Clear one cache in each step, because a full one takes several milliseconds."""
    for clear in _cache_clearers:
        clear()
        yield

"""Caches that are keyed by the names and addresses of instances, and that can be cleared together.

After a mass removal, their entries would keep the memory pages of the removed instances in use.
"""

from collections.abc import Callable, Iterator
from typing import Final

from rollbook.caches import bounded_cache

_cache_clearers: Final[list[Callable[[], None]]] = []


def cache_names[T](maxsize: int) -> Callable[[T], T]:
    """Return a decorator like `bounded_cache` that also registers the cache with `clear_name_caches`."""

    def decorate(function: T) -> T:
        cached = bounded_cache(maxsize)(function)
        _cache_clearers.append(cached.cache_clear)  # type: ignore[attr-defined]
        return cached

    return decorate


def clear_name_caches() -> Iterator[None]:
    """Clear one cache in each step, because a full one takes several milliseconds."""
    for clear in _cache_clearers:
        clear()
        yield

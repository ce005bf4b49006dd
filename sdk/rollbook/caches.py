"""Memoization of functions whose arguments come from clients, and so can be both numerous and large."""

import functools
import sys
from collections.abc import Callable
from typing import Any, Final

ENTRY_BYTES: Final = 256
"""The memory that the arguments of an ordinary call use, including about 50 bytes of overhead per string."""


def bounded_cache[T](maxsize: int, *, entry_bytes: int = ENTRY_BYTES) -> Callable[[T], T]:
    """Return a decorator like `functools.lru_cache` that also limits the memory of the cached arguments.

    Each entry has an allowance of ``entry_bytes``. The cache is cleared when the entries that were added have
    together exceeded their allowances by ``maxsize * entry_bytes``, so the arguments use at most twice that
    amount. A cache hit runs no Python code.

    Arguments must be flat values, such as strings, and a result must be proportional in size to its
    arguments.
    """

    def decorate(function: Any) -> Any:
        excess = 0

        @functools.lru_cache(maxsize)
        @functools.wraps(function)
        def cached(*args: Any, **kwargs: Any) -> Any:
            nonlocal excess
            # Call the function first, because arguments that it rejects are not cached.
            result = function(*args, **kwargs)
            size = sum(map(sys.getsizeof, (*args, *kwargs.values())))
            if size > entry_bytes:
                excess += size - entry_bytes
                if excess > maxsize * entry_bytes:
                    cached.cache_clear()
                    excess = size - entry_bytes
            return result

        return cached

    return decorate

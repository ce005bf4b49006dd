"""Returns unused memory from the C library's heap to the operating system."""

import functools
from collections.abc import Callable
lazy import ctypes


def trim_heap() -> None:
    """Release free heap pages, which glibc would otherwise keep. This does nothing with other libraries."""
    trim = _find_malloc_trim()
    if trim is not None:
        trim(0)


@functools.cache
def _find_malloc_trim() -> Callable[[int], int] | None:
    return getattr(ctypes.CDLL(None), "malloc_trim", None)

"""Returns unused memory from the C library's heap to the operating system."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def trim_heap() -> None:
    """Release free heap pages, which glibc would otherwise keep. This does nothing with other libraries."""
    trim = _find_malloc_trim()
    if trim is not None:
        trim(0)


@functools.cache
def _find_malloc_trim() -> Callable[[int], int] | None:
    import ctypes  # noqa: PLC0415  # ctypes uses memory too, and few processes ever need it

    return getattr(ctypes.CDLL(None), "malloc_trim", None)

"""Spreads long loops over several event loop iterations, so that one request cannot delay all the others.

The loops pause after a fixed time rather than a fixed number of items, because the client often controls what
an item costs. Matching one name can take 0.1 or 30 microseconds depending on the pattern, and searching one
configuration can take a thousand times longer than searching another.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any, Final, TypeVar

from rollbook_registry.runtime.pausable_computations import sort_in_steps

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator

    from rollbook_registry.runtime.pausable_computations import Steps

T = TypeVar("T")

SLICE_SECONDS: Final = 0.005
"""How long a loop runs before it lets other tasks run."""


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over items, and let other tasks run whenever the loop has used up its time slice.

    Pass a copy of any collection that other tasks can change.
    """
    deadline = time.perf_counter() + SLICE_SECONDS
    for item in items:
        yield item
        if time.perf_counter() >= deadline:
            await asyncio.sleep(0)
            deadline = time.perf_counter() + SLICE_SECONDS


async def run_paced(steps: Steps[T]) -> T:
    """Run a computation to its end, and let other tasks run whenever it has used up its time slice."""
    deadline = time.perf_counter() + SLICE_SECONDS
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        if time.perf_counter() >= deadline:
            await asyncio.sleep(0)
            deadline = time.perf_counter() + SLICE_SECONDS


def run_slice(steps: Iterator[None]) -> bool:
    """Run a computation for one time slice, and return whether it has finished."""
    deadline = time.perf_counter() + SLICE_SECONDS
    return all(time.perf_counter() < deadline for _ in steps)


async def select_paced(
    items: Iterable[T], matches: Callable[[T], object], *, sort_key: Callable[[T], Any] | None = None
) -> list[T]:
    """Return the matching items, sorted if there is a ``sort_key``. The items are copied first."""
    found = [item async for item in paced(list(items)) if matches(item)]
    return found if sort_key is None else await run_paced(sort_in_steps(found, sort_key))

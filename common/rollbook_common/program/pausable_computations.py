"""Long computations that can be interrupted, written as generators that yield wherever they can pause.

Core modules use this form because they cannot depend on the event loop. The caller decides when to continue,
usually through :func:`rollbook_common.program.pacing.run_paced`.
"""

import heapq
from collections.abc import Callable, Generator, Sequence
from itertools import islice
from typing import Any, Final

type Steps[T] = Generator[None, None, T]
"""A computation that yields between its steps and returns a result."""

REMOVALS_PER_STEP: Final = 100
"""The number of leases to remove in one step. Each lease can contain several instances."""

LISTENERS_PER_STEP: Final = 32
"""The number of configuration listeners to process before checking whether it is time to pause.

Most listen requests contain fewer listeners than this, so they are handled without any check.
"""

LARGE_READS_PER_ITERATION: Final = 8
"""Readers of large content take turns, because serving thousands at once would block the event loop."""

ITEMS_PER_STEP: Final = 200
BYTES_PER_STEP: Final = 32 * 1024
"""The size of a step for code that works in batches or cannot read a clock. It takes a few milliseconds."""


def split_into_steps[T](items: Sequence[T]) -> list[Sequence[T]]:
    return [items[start : start + ITEMS_PER_STEP] for start in range(0, len(items), ITEMS_PER_STEP)]


def finish_steps[T](steps: Generator[object, None, T]) -> T:
    """Run a computation to its end without pausing."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result


def sort_in_steps[T](items: list[T], key: Callable[[T], Any] | None = None) -> Steps[list[T]]:
    """Return the same result as ``sorted``, which takes over 100 ms for the largest lists in a registry."""
    run_length = 20 * ITEMS_PER_STEP  # sorting an item is cheap, and fewer runs are faster to merge
    runs: list[list[T]] = []
    for start in range(0, len(items), run_length):
        if runs:
            yield
        runs.append(sorted(items[start : start + run_length], key=key))  # type: ignore[type-var, arg-type]
    if len(runs) == 1:
        return runs[0]
    merged = heapq.merge(*runs, key=key)  # type: ignore[arg-type]
    result: list[T] = []
    while part := list(islice(merged, run_length)):
        result += part
        yield
    return result

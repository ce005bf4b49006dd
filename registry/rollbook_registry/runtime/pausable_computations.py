"""Long computations that can be interrupted, written as generators that yield wherever they can pause.

Core modules use this form because they cannot depend on the event loop. The caller decides when to continue,
usually through :func:`rollbook_registry.runtime.pacing.run_paced`.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

Steps = Generator[None, None, T]
"""A computation that yields between its steps and returns a result."""

SORTED_PER_STEP: Final = 4096
"""Batch size for sorting. Keeps each step to a few milliseconds."""


def finish_steps(steps: Steps[T]) -> T:
    """Run a computation to its end without pausing."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result


def sort_in_steps(items: list[T], key: Callable[[T], Any] | None = None) -> Steps[list[T]]:
    """Return the same result as ``sorted``, which takes over 100 ms for the largest lists in a registry."""
    runs: list[list[T]] = []
    for start in range(0, len(items), SORTED_PER_STEP):
        if runs:
            yield
        runs.append(sorted(items[start : start + SORTED_PER_STEP], key=key))  # type: ignore[type-var, arg-type]
    if len(runs) == 1:
        return runs[0]
    merged = heapq.merge(*runs, key=key)  # type: ignore[arg-type]
    result: list[T] = []
    while part := list(islice(merged, SORTED_PER_STEP)):
        result += part
        yield
    return result

"""Spreads long loops over several event loop iterations, so that one request cannot delay all the others.

The loops pause after a fixed time rather than a fixed number of items, because the client often controls what
an item costs. Matching one name can take 0.1 or 30 microseconds depending on the pattern, and searching one
configuration can take a thousand times longer than searching another.

Other tasks can change the program's state during a pause.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Final

from rollbook_common.program.pausable_computations import Steps, sort_in_steps

SLICE_SECONDS: Final = 0.005
"""How long a loop runs before it lets other tasks run."""


class Pacer:
    """Paces a loop that has no iterable, such as one that reads a queue. Several tasks can share a pacer.

    Awaiting a queue or a stream does not suspend a task while data is buffered, so a backlog would otherwise
    block the event loop.
    """

    def __init__(self) -> None:
        self.deadline = time.perf_counter() + SLICE_SECONDS

    async def pause_if_due(self) -> None:
        """Let other tasks run if the time slice is used up."""
        deadline = self.deadline
        if time.perf_counter() >= deadline:
            await asyncio.sleep(0)
            if self.deadline == deadline:  # tasks that paused together share the next slice
                self.deadline = time.perf_counter() + SLICE_SECONDS


async def wait_for_turn(turns: asyncio.Semaphore) -> None:
    """Let only as many tasks continue in each event loop iteration as the semaphore allows."""
    async with turns:
        await asyncio.sleep(0)


async def paced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over items, and let other tasks run whenever the loop has used up its time slice.

    Pass a copy of any collection that other tasks can change.
    """
    pacer = Pacer()
    for item in items:
        yield item
        if time.perf_counter() >= pacer.deadline:  # avoids creating a coroutine for each item
            await pacer.pause_if_due()


async def run_paced[T](steps: Steps[T]) -> T:
    """Run a computation to its end, and let other tasks run whenever it has used up its time slice."""
    pacer = Pacer()
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        if time.perf_counter() >= pacer.deadline:
            await pacer.pause_if_due()


async def run_and_measure[T](steps: Steps[T]) -> tuple[T, float]:
    """Like `run_paced`, but also return the CPU seconds of the computation, without those of other tasks."""
    pacer, cost, began = Pacer(), 0.0, time.thread_time()
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value, cost + time.thread_time() - began
        if time.perf_counter() >= pacer.deadline:
            cost += time.thread_time() - began
            await pacer.pause_if_due()
            began = time.thread_time()


def run_slice(steps: Iterator[None]) -> bool:
    """Run a computation for one time slice, and return whether it has finished."""
    deadline = time.perf_counter() + SLICE_SECONDS
    return all(time.perf_counter() < deadline for _ in steps)


async def select_paced[T](
    items: Iterable[T], matches: Callable[[T], object], *, sort_key: Callable[[T], Any] | None = None
) -> list[T]:
    """Return the matching items, sorted if there is a ``sort_key``. The items are copied first."""
    found = [item async for item in paced(list(items)) if matches(item)]
    return found if sort_key is None else await run_paced(sort_in_steps(found, sort_key))

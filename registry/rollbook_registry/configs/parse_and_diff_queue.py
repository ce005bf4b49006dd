"""Limits how much parsing and diffing of configuration content happens at the same time.

One job can take a second of CPU time and tens of megabytes. Large jobs share a single thread: more threads
would multiply the memory without finishing sooner, and each would compete with the event loop for the global
interpreter lock. Small jobs share a second thread, so that an ordinary page does not wait for a large diff.
"""

import asyncio
import contextlib
import functools
import math
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Final

from rollbook.errors import Problem

MAX_RUNNING_REQUESTS: Final = 2
MAX_PENDING_REQUESTS: Final = 64
MAX_WAIT_SECONDS: Final = 120.0
MAX_SMALL_JOB_BYTES: Final = 32 * 1024

_WORKER: Final = ThreadPoolExecutor(max_workers=1, thread_name_prefix="rollbook-content")
_SMALL_JOB_WORKER: Final = ThreadPoolExecutor(max_workers=1, thread_name_prefix="rollbook-small-content")


async def run_in_worker[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function in the thread for large jobs, after the jobs that are already waiting."""
    return await run_by_size(math.inf, function, *args, **kwargs)


async def run_by_size[**P, T](
    size: float, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
) -> T:
    """Call a function that processes ``size`` bytes of content in the thread for jobs of that size."""
    worker = _SMALL_JOB_WORKER if size <= MAX_SMALL_JOB_BYTES else _WORKER
    job = functools.partial(function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(worker, copy_context().run, job)


class RequestQueue:
    """Makes requests of one kind wait for their turn before they load any content into memory."""

    def __init__(self, what: str, *, max_running: int = MAX_RUNNING_REQUESTS) -> None:
        """``what`` names the requests in the error message, as in "diffs"."""
        self._what = what
        self._running = asyncio.Semaphore(max_running)
        self._pending = 0

    @contextlib.asynccontextmanager
    async def take_turn(self) -> AsyncIterator[None]:
        """Wait for a turn. Raises 429 ``limit_reached`` if the queue is full or the wait is too long."""
        if self._pending >= MAX_PENDING_REQUESTS:
            raise Problem(
                "limit_reached",
                f"too many {self._what} are in progress (the limit is {MAX_PENDING_REQUESTS}); "
                "try again in a few seconds",
            )
        self._pending += 1
        try:
            async with asyncio.timeout(MAX_WAIT_SECONDS) as wait, self._running:
                wait.reschedule(None)
                yield
        except TimeoutError:
            if not wait.expired():
                raise
            detail = (
                f"other {self._what} were still in progress after {MAX_WAIT_SECONDS:g} s; try again later"
            )
            raise Problem("limit_reached", detail) from None
        finally:
            self._pending -= 1

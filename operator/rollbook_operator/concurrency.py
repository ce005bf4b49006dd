"""Runs requests with a limit on how many are in flight."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

MAX_CONCURRENT_REQUESTS: Final = 16


async def run_concurrently(
    calls: Iterable[Callable[[], Awaitable[Any]]], limit: int = MAX_CONCURRENT_REQUESTS
) -> None:
    """Start the calls in order, several at a time, so that the registry can commit them with one disk sync.

    After a call fails, no more calls are started. The first error is raised once the calls in flight have
    finished.
    """
    waiting = iter(calls)
    errors: list[Exception] = []

    async def work() -> None:
        for call in waiting:
            if errors:
                return
            try:
                await call()
            except Exception as error:  # noqa: BLE001  # re-raised below
                errors.append(error)

    await asyncio.gather(*(work() for _ in range(limit)))
    if errors:
        raise errors[0]

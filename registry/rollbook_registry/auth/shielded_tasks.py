"""Runs work that must finish even if the client that requested it disconnects."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

_running: Final[set[asyncio.Task[Any]]] = set()
"""Keeps the tasks alive, because the event loop holds only weak references to them."""


async def run_to_completion[T](coroutine: Coroutine[Any, Any, T]) -> T:
    task = asyncio.create_task(coroutine, name="login")
    _running.add(task)
    task.add_done_callback(_forget_task)
    try:
        return await asyncio.shield(task)
    finally:
        # Break the reference cycle from the task to its exception, to this frame, and back to the task.
        del task


def _forget_task(task: asyncio.Task[Any]) -> None:
    _running.discard(task)
    if not task.cancelled():
        task.exception()  # mark the exception as retrieved, in case the client has disconnected

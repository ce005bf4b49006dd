"""Waiting for an event where a timeout is a normal outcome, as in a periodic task that can be woken early."""

import asyncio
import contextlib


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> None:
    """Return as soon as the event is set or ``timeout`` seconds have passed. ``None`` means no timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()

"""A timeout that does not blame the remote side for delays in the local event loop."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Final

TIMER_TOLERANCE: Final = 0.05
"""A timer that fires more than this many seconds late indicates event loop lag."""

MAX_EXTENSIONS: Final = 3
"""Maximum number of times a timeout is extended. If the loop is still lagging, the outcome is unknown."""


class EventLoopLagError(TimeoutError):
    """The timeout expired, but the event loop was lagging too much to tell whether a response had arrived."""


@contextlib.asynccontextmanager
async def lag_tolerant_timeout(
    seconds: float, *, clock: Callable[[], float] = time.monotonic
) -> AsyncIterator[None]:
    """Like :func:`asyncio.timeout`, but extend the deadline if the event loop was blocked.

    A response may have arrived while the loop was blocked. The extension gives the loop a chance to read it.

    Raises:
        TimeoutError: the timeout expired.
        EventLoopLagError: the event loop was still lagging after the last extension.
    """
    loop = asyncio.get_running_loop()
    extensions = 0
    lagged = False
    timer: asyncio.TimerHandle

    # The function receives itself as an argument, because using its own name would form a reference cycle.
    def on_timer(itself: Callable[..., None], due: float) -> None:
        nonlocal extensions, lagged, timer
        late = clock() - due
        lagged = late > TIMER_TOLERANCE
        if lagged and extensions < MAX_EXTENSIONS:
            extensions += 1
            pause = min(late, seconds)
            timer = loop.call_later(pause, itself, itself, clock() + pause)
        else:
            limit.reschedule(loop.time())

    try:
        async with asyncio.timeout(None) as limit:
            timer = loop.call_later(seconds, on_timer, on_timer, clock() + seconds)
            try:
                yield
            finally:
                timer.cancel()
    except TimeoutError:
        if limit.expired() and lagged:
            raise EventLoopLagError from None
        raise

"""Tracks long polls across all APIs, to enforce one shared limit and to release them at shutdown."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from rollbook.errors import over_limit
from rollbook_registry.transport.http_connection import get_connection

if TYPE_CHECKING:
    from aiohttp import web


class LongPolls:
    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._events: set[asyncio.Event] = set()
        self.ended = False
        """Whether the registry is shutting down, in which case requests no longer wait."""

    @property
    def count(self) -> int:
        return len(self._events)

    def end_all(self) -> None:
        """Wake all waiting requests and stop new ones from waiting. Their clients will poll again."""
        self.ended = True
        for event in self._events:
            event.set()

    async def wait_for_event(self, request: web.Request, changed: asyncio.Event, timeout: float) -> None:
        """Wait until the event is set, ``timeout`` seconds have passed, or the client disconnects.

        Raises:
            Problem: 429 ``limit_reached`` if too many requests are already waiting (``--max-long-polls``).
        """
        if self.ended:
            return
        if self.count >= self._limit:
            raise over_limit(
                f"too many concurrent long polls: the limit is {self._limit}", "--max-long-polls", self._limit
            )
        connection = get_connection(request)
        if connection is not None:
            connection.on_lost = changed.set
        self._events.add(changed)
        try:
            async with asyncio.timeout(timeout):
                await changed.wait()
        except TimeoutError:
            pass
        finally:
            self._events.discard(changed)
            if connection is not None:
                connection.on_lost = None

"""Tracks long polls across all APIs, to enforce one limit and to end them on revocation or shutdown."""

import asyncio

from aiohttp import web

from rollbook.errors import Problem, over_limit
from rollbook_registry.auth.core.identity import CURRENT_IDENTITY
from rollbook_registry.auth.revocation import Revocations
from rollbook_registry.transport.http_connection import get_connection


class LongPolls:
    def __init__(self, limit: int, revocations: Revocations) -> None:
        self.revocations = revocations
        self._limit = limit
        self._events: set[asyncio.Event] = set()
        self.ended = False
        """Whether the registry is shutting down or outdated, in which case requests no longer wait."""

    @property
    def count(self) -> int:
        return len(self._events)

    def end_all(self) -> None:
        """Wake all waiting requests and stop new ones from waiting. Their clients will poll again."""
        self.ended = True
        for event in self._events:
            event.set()

    def resume_waiting(self) -> None:
        self.ended = False

    async def wait_for_event(self, request: web.Request, changed: asyncio.Event, timeout: float) -> None:
        """Wait until the event is set, ``timeout`` seconds have passed, or the client disconnects.

        The wait also ends when the client's token expires. That is not an error, because the client sends its
        current token with the next poll.

        Raises:
            Problem: 401 if the client's credentials were revoked during the wait, or 429 ``limit_reached`` if
                too many requests are already waiting (``--max-long-polls``).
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
        identity = CURRENT_IDENTITY.get()
        watch = self.revocations.watch(identity, lambda _: changed.set())
        try:
            async with asyncio.timeout(timeout):
                await changed.wait()
        except TimeoutError:
            pass
        finally:
            self.revocations.cancel(watch)
            self._events.discard(changed)
            if connection is not None:
                connection.on_lost = None
        if watch is not None and self.revocations.is_revoked(identity):
            raise Problem(
                "unauthenticated", "the credentials have been revoked; log in again", field="Authorization"
            )


def has_disconnected(request: web.Request) -> bool:
    """Return whether the client closed its connection without waiting for the response."""
    return request.transport is None or request.transport.is_closing()

"""Batches the checks that make reads linearizable.

Before a linearizable read, the replica must confirm that it has received every commit. As in etcd's own
implementation, one confirmation serves all readers that arrived before it was sent. Readers that arrive later
wait for the next confirmation, because the one in flight could miss a recent commit.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from rollbook.errors import Problem

log = structlog.get_logger("rollbook.registry")

MAX_CONFIRMATION_SPACING: Final = 0.05
"""Maximum seconds to wait for one confirmation before sending the next."""


class ReadConfirmer:
    """Shares confirmations among concurrent readers.

    ``confirm`` performs one confirmation. It must enforce its own timeout and raise `Problem` on failure.
    """

    def __init__(self, confirm: Callable[[], Awaitable[None]]) -> None:
        self._confirm = confirm
        self._waiting: list[asyncio.Future[Problem | None]] = []
        self._has_waiting = asyncio.Event()
        self._is_closed = False

    async def confirm_read(self) -> None:
        if self._is_closed:
            raise _closed_problem()
        confirmed = asyncio.get_running_loop().create_future()
        self._waiting.append(confirmed)
        self._has_waiting.set()
        problem = await confirmed
        if problem is not None:
            raise Problem(problem.code, problem.detail)

    async def serve_waiting_reads(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    await self._has_waiting.wait()
                    self._has_waiting.clear()
                    readers, self._waiting = self._waiting, []
                    confirming = group.create_task(self._confirm_readers(readers), name="confirmation")
                    await asyncio.wait({confirming}, timeout=MAX_CONFIRMATION_SPACING)
        finally:
            self._is_closed = True
            _resolve_readers(self._waiting, _closed_problem())

    async def _confirm_readers(self, readers: list[asyncio.Future[Problem | None]]) -> None:
        problem: Problem | None = _closed_problem()
        try:
            await self._confirm()
            problem = None
        except Problem as error:
            problem = error
        except Exception:
            # An unexpected error must not kill the task that serves all readers.
            log.exception("store_confirmation_failed")
            problem = Problem("store_unavailable", "cannot confirm the current revision with etcd")
        finally:
            _resolve_readers(readers, problem)


def _resolve_readers(readers: list[asyncio.Future[Problem | None]], problem: Problem | None) -> None:
    for reader in readers:
        if not reader.done():
            reader.set_result(problem)


def _closed_problem() -> Problem:
    return Problem("store_unavailable", "the store is closed")

"""Tracks whether a record store is failing, and probes it until it recovers.

A failing store does not make the registry unready, because service discovery can continue without it.

Only a successful probe clears a failure. Client requests are not a reliable signal: there may be none, and a
read or a deletion can succeed on a store that still rejects other writes.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from rollbook.backoff import compute_backoff
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task
from rollbook_registry.storage.core.interface import StoreOutcome

log = structlog.get_logger("rollbook.registry")

MIN_PROBE_INTERVAL: Final = 1.0
MAX_PROBE_INTERVAL: Final = 8.0
"""Maximum seconds between probes of a failing store. The interval doubles after each failed probe."""


class StoreHealth:
    """The health of one store. ``probe`` must test whether writes work without changing any record."""

    def __init__(self, probe: Callable[[], Awaitable[bool]], **log_fields: str) -> None:
        self.failure: StoreOutcome | None = None
        self._probe = probe
        self._log_fields = log_fields
        self._probe_task: asyncio.Task[None] | None = None
        self._is_closed = False

    def report_failure(self, failure: StoreOutcome, text: str) -> None:
        """Mark the store as failing until a probe succeeds. Repeated failures of one kind are logged once."""
        if failure is not self.failure:
            log.error("store_unavailable", reason=failure.value, detail=text)
        self.failure = failure
        if self._probe_task is None and not self._is_closed:
            self._probe_task = start_essential_task(self._probe_until_healthy(), "store probe")

    async def close(self) -> None:
        self._is_closed = True
        await stop_task(self._probe_task)

    async def _probe_until_healthy(self) -> None:
        for retries in itertools.count():
            await asyncio.sleep(compute_backoff(retries, MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL))
            if await self._probe():
                break
        self.failure = self._probe_task = None
        log.info("store_available", **self._log_fields)

"""Holds configuration requests from sessions until the store confirms that the local copy is current.

Configuration reads are linearizable, which requires a round trip to the store. Batching lets many requests
share that round trip, for example when all clients reconnect after a restart.
"""

import asyncio

import structlog

from rollbook.errors import Problem
from rollbook_common.program.pacing import paced
from rollbook_registry.api.sessions.core.config_subscriptions import ConfigRequest
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.runtime.essential_tasks import stop_task

log = structlog.get_logger("rollbook.session")


class ConfigRequestQueue:
    """Batches requests. One check of the store covers every request that arrived before it started."""

    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._requests: list[ConfigRequest] = []
        self._task: asyncio.Task[None] | None = None

    def add_request(self, request: ConfigRequest) -> None:
        self._requests.append(request)
        if self._task is None:
            self._task = asyncio.create_task(self._answer_requests(), name="configuration requests")

    async def close(self) -> None:
        await stop_task(self._task)

    async def _answer_requests(self) -> None:
        try:
            while self._requests:
                requests, self._requests = self._requests, []
                await self._answer_some(requests)
        finally:
            self._task = None

    async def _answer_some(self, requests: list[ConfigRequest]) -> None:
        problem, is_current = None, False
        try:
            is_current = await self._center.confirm_current()
        except Problem as reason:
            problem = reason
        async for request in paced(requests):
            try:
                if problem is None:
                    request.subscriptions.answer_request(request, is_current=is_current)
                else:
                    request.subscriptions.refuse_request(request, problem)
            except Exception:
                # One session's error must not affect the others.
                log.exception("config_request_failed", config=str(request.key))

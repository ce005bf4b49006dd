"""Injects failures and records their effects from the caller's point of view.

In each round, the scenario freezes one instance, waits for the registry to mark it unhealthy and remove it,
and then resumes it. Meanwhile, the caller keeps sending requests through its sidecar's proxy.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Any

import aiohttp

from demo.deployment import Deployment

CALM = 5.0
"""Seconds of normal operation before each round."""

AFTERMATH = 3.0
"""Seconds to wait after an instance is removed before resuming it."""

REQUEST_INTERVAL = 0.1

DEADLINE = 0.4
"""The caller's timeout in seconds. The sidecar retries on another instance before this deadline expires."""


class Scenario:
    """Watches the ``orders`` service, sends requests to it, and freezes each of its instances in turn.

    Args:
        deployment: The running processes.
        report_event: Called with the elapsed time in seconds and the description of each event.
    """

    def __init__(self, deployment: Deployment, report_event: Callable[[float, str], None]) -> None:
        self._deployment = deployment
        self._on_event = report_event
        self._started = time.monotonic()
        self._list = f"http://127.0.0.1:{deployment.caller_port}/services/orders"
        self._orders = f"http://127.0.0.1:{deployment.caller_port}/proxy/orders/"
        self._seen = asyncio.Condition()
        self.instances: dict[str, dict[str, Any]] = {}
        self.answers: Counter[str] = Counter()
        self.recent: deque[str] = deque(maxlen=50)
        self.hanging = ""
        self.slowest = 0.0
        """Duration of the slowest successful request in the current round, in seconds."""
        self.failed = 0
        self.saw: list[str] = []

    @property
    def elapsed(self) -> float:
        """Seconds since the scenario started."""
        return time.monotonic() - self._started

    def report_event(self, text: str) -> None:
        """Display an event and save it for the final summary."""
        self.saw.append(f"{self.elapsed:6.1f} s  {text}")
        self._on_event(self.elapsed, text)

    async def run(self) -> None:
        """Run the scenario until the task is canceled."""
        async with aiohttp.ClientSession() as http, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch(http))
            tasks.create_task(self._call(http))
            tasks.create_task(self._play())

    async def _play(self) -> None:
        names = [o.name for o in self._deployment.orders]
        await self._until(lambda: all(self._healthy(n) for n in names))
        self.report_event(f"{' and '.join(names)} are registered, and requests are balanced between them")
        turn = 0
        while True:
            await asyncio.sleep(CALM)
            turn += 1
            await self._round(turn % len(self._deployment.orders))

    async def _round(self, number: int) -> None:
        victim = self._deployment.orders[number]
        victim.freeze()
        self.hanging = victim.name
        start = time.monotonic()
        answered, failed, self.slowest = self.answers.total(), self.failed, 0.0
        self.report_event(f"{victim.name} hangs: the demo froze its application and sidecar")
        await self._until(lambda: not self._healthy(victim.name))
        self.report_event(
            f"{victim.name} was marked unhealthy after {time.monotonic() - start:.1f} s "
            "(15 s after its last heartbeat)"
        )
        self.report_event(
            f"Meanwhile, {self.answers.total() - answered} requests succeeded and {self.failed - failed} "
            f"failed (slowest: {self.slowest:.2f} s)"
        )
        await self._until(lambda: victim.name not in self.instances)
        self.report_event(
            f"{victim.name} was removed after {time.monotonic() - start:.1f} s "
            "(30 s after its last heartbeat)"
        )
        await asyncio.sleep(AFTERMATH)
        victim.thaw()
        self.hanging = ""
        start = time.monotonic()
        self.report_event(f"{victim.name} resumes: the demo unfroze its application and sidecar")
        await self._until(lambda: self._healthy(victim.name))
        self.report_event(
            f"{victim.name} registered again and was healthy after {time.monotonic() - start:.1f} s"
        )

    def _healthy(self, name: str) -> bool:
        return bool(self.instances.get(name, {}).get("healthy"))

    async def _until(self, condition: Callable[[], bool]) -> None:
        async with self._seen:
            await self._seen.wait_for(condition)

    async def _watch(self, http: aiohttp.ClientSession) -> None:
        """Track the instance list by long polling the caller's sidecar."""
        revision = ""
        while True:
            query = {"wait": "30s", "revision": revision} if revision else {}
            try:
                async with http.get(self._list, params=query) as response:
                    answer = await response.json(content_type=None)
                    if response.ok:
                        revision = answer["revision"]
                        async with self._seen:
                            self.instances = {i["instance_id"]: i for i in answer["instances"]}
                            self._seen.notify_all()
                        continue
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.2)  # the sidecar has not received the instance list yet
            self._deployment.check()

    async def _call(self, http: aiohttp.ClientSession) -> None:
        """Send requests through the sidecar's proxy, using plain HTTP instead of a client library."""
        await self._until(lambda: bool(self.instances))
        headers = {"X-Rollbook-Deadline": f"{DEADLINE:g}s"}
        while True:
            sent = time.monotonic()
            try:
                async with http.get(self._orders, headers=headers) as response:
                    name = (await response.text()).strip() if response.ok else ""
            except aiohttp.ClientError:
                name = ""
            if name:
                self.slowest = max(self.slowest, time.monotonic() - sent)
                self.answers[name] += 1
                self.recent.append(name)
            else:
                self.failed += 1
            await asyncio.sleep(REQUEST_INTERVAL)

"""Clients that write durable records to all replicas concurrently and record their request history."""

import asyncio
import collections
import itertools
import random
import time
from collections.abc import Callable
from typing import Any

import aiohttp
from tests.support.storage.linearizability import IMPOSSIBLE, Contradiction, Operation, contradiction
from tests.support.timeouts import TIMEOUT

from durable_writes.records import KINDS, Record, Request
from fleet import Fleet, ReplicaProcess

WRITERS_PER_REPLICA = 3
"""Each writer is bound to one replica, so a stalled replica blocks only its own writers."""

OPERATIONS_PER_RECORD = 120
"""After this many operations, the writers move on to a new record of the same kind."""

PAUSE = 0.02
REQUEST_TIMEOUT = 15.0
"""Request timeout in seconds, longer than the registry's own."""


class Writers:
    """Clients that write until stopped.

    Args:
        fleet: the replicas.
        seed: the seed for all random choices.

    Attributes:
        history: the operations of each record, by kind and number.
        refused: the number of requests that were rejected with 503.
    """

    def __init__(self, fleet: Fleet, seed: int) -> None:
        self._fleet = fleet
        self._rng = random.Random(seed)
        self._values = itertools.count(1)
        self._numbers = collections.Counter()
        self.history: dict[tuple[str, int], list[Operation]] = collections.defaultdict(list)
        self.acknowledged: collections.Counter[int] = collections.Counter()
        self.refused = 0
        self._progress = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False

    async def __aenter__(self):
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(force_close=True),
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT),
        )
        # By default, aiohttp retries a PUT or DELETE after a connection error. A retry could apply the
        # operation twice, and a failed reconnection would hide the fact that the first request was sent.
        self._http._retry_connection = False
        self._tasks = [
            asyncio.create_task(self._write(replica))
            for replica in self._fleet
            for _ in range(WRITERS_PER_REPLICA)
        ]
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.stop()
        await self._http.close()

    async def stop(self) -> None:
        """Finish the pending requests, and stop."""
        self._stopping = True
        tasks, self._tasks = self._tasks, []
        await asyncio.gather(*tasks)

    # --- waiting -----------------------------------------------------------------------------------------

    async def wait_for_acks(self, count: int) -> None:
        """Wait until ``count`` more writes have been acknowledged."""
        goal = self.acknowledged.total() + count
        await self._until(lambda: self.acknowledged.total() >= goal, f"{count} more writes")

    async def wait_for_acks_from_all_replicas(self) -> None:
        """Wait until every replica has acknowledged a write that was sent after this call."""
        before = self.acknowledged.copy()
        # Each writer may have had one request pending.
        await self._until(
            lambda: all(
                self.acknowledged[r.ordinal] > before[r.ordinal] + WRITERS_PER_REPLICA for r in self._fleet
            ),
            "writes at every replica",
        )

    async def wait_for_rejections(self, count: int) -> None:
        """Wait until ``count`` more requests have been rejected with 503."""
        goal = self.refused + count
        await self._until(lambda: self.refused >= goal, f"{count} more rejections")

    async def _until(self, reached: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(TIMEOUT):
                while not reached():
                    for task in self._tasks:
                        if task.done():
                            task.result()
                    self._progress.clear()
                    await self._progress.wait()
        except TimeoutError:
            raise AssertionError(
                f"timed out after {TIMEOUT:g} s waiting for {what}; "
                f"acknowledged: {self.acknowledged}, rejected: {self.refused}"
            ) from None

    # --- writing -----------------------------------------------------------------------------------------

    async def _write(self, replica: ReplicaProcess) -> None:
        rng = self._rng
        while not self._stopping:
            kind = rng.choice(KINDS)
            number = self._numbers[kind.name]
            if len(self.history[kind.name, number]) >= OPERATIONS_PER_RECORD:
                self._numbers[kind.name] += 1
                continue
            if rng.random() < 0.4:
                request = kind.fetch(number)
            else:
                request = kind.change(number, next(self._values), rng)
            await self.send(replica, request, (kind.name, number))
            await asyncio.sleep(PAUSE * rng.random())

    async def send(self, replica: ReplicaProcess, request: Request, record: tuple[str, int]) -> None:
        """Send a request, and record its outcome."""
        site = (replica.ordinal, replica.start_count)
        called = time.monotonic()
        outcome = _Outcome(effect=request.effect)
        try:
            async with self._http.request(
                request.method,
                self._fleet.urls[replica.ordinal] + request.path,
                json=request.body,
                headers=request.headers,
            ) as response:
                body = await response.json(content_type=None) if response.status != 204 else None
                outcome = classify_response(request, response.status, body)
                if response.status == 503:
                    self.refused += 1
                    assert response.headers["Retry-After"], body
                elif request.effect is not None and response.status < 300:
                    self.acknowledged[replica.ordinal] += 1
        except aiohttp.ClientConnectorError:
            return
        except aiohttp.ClientError, TimeoutError:
            pass
        finally:
            self._progress.set()
        returned = time.monotonic() if outcome.answered else float("inf")
        if outcome.effect is not None or outcome.showed is not None:
            self.history[record].append(
                Operation(
                    name=f"{request.method} {request.path} {request.body or ''} -> {outcome.text}",
                    called=called,
                    returned=returned,
                    site=site,
                    effect=outcome.effect,
                    showed=outcome.showed,
                )
            )

    def contradictions(self) -> dict[tuple[str, int], Contradiction]:
        """Return the records whose histories are not linearizable."""
        found = {record: contradiction(history) for record, history in self.history.items()}
        return {record: why for record, why in found.items() if why is not None}


class _Outcome:
    """The result of an operation, as inferred from its response or the lack of one."""

    def __init__(self, *, effect=None, showed=None, answered=False, text="no response") -> None:
        self.effect = effect
        self.showed = showed
        self.answered = answered
        self.text = text


def classify_response(request: Request, status: int, body: Any) -> _Outcome:  # noqa: PLR0911
    """Translate a response into the operation's effect and the record state that it observed."""
    if status < 300:
        if request.shown is None:
            return _Outcome(effect=request.effect, answered=True, text="done")
        record = request.shown(body)
        if request.is_current:
            return _Outcome(effect=_expect(record), answered=True, text=f"{record}")
        return _Outcome(effect=request.effect, showed=_is(record), answered=True, text=f"{record}")
    detail, text = body["detail"], f"{status} {body['detail']}"
    match status, body["code"]:
        case 503, "not_ready":
            return _Outcome()
        case 503, "store_unavailable":
            # Only an unacknowledged write may still take effect. Otherwise, nothing was written.
            uncertain = detail.startswith("not acknowledged")
            return _Outcome(effect=request.effect if uncertain else None, text=text)
        case 404, _ if "was deleted" in detail:
            return _Outcome(effect=lambda r: None if r is None else IMPOSSIBLE, answered=True, text=text)
        case 404, _ if request.is_current:
            return _Outcome(effect=_expect(None), answered=True, text=text)
        case 412, "precondition_failed":
            return _Outcome(effect=request.refused, answered=True, text=text)
        case 404, _:
            return _Outcome(showed=_is(None), answered=True, text=text)
        case 409, "conflict" if "but a concurrent request has" in detail:
            return _Outcome(effect=request.effect, showed=_is(None), answered=True, text=text)
        case 409, "conflict" if "repeatedly conflicted" in detail:
            return _Outcome()
    raise AssertionError(f"{request.method} {request.path}: {status} {body}")


def _expect(record: Record) -> Callable[[Record], Any]:
    return lambda known: record if known == record else IMPOSSIBLE


def _is(record: Record) -> Callable[[Record], bool]:
    return lambda known: known == record

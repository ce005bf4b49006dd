"""Load: instances that send heartbeats by every protocol, and subscribers that record errors.

No publisher ever stops. So a subscriber that sees an instance removed or unhealthy has found an error,
regardless of faults of replicas and links meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import time
from typing import TYPE_CHECKING, Any, NamedTuple

import aiohttp

from fleet.fleet import PATIENCE, until
from rollbook import Client, events
from rollbook.clock import StallAwareClock
from rollbook.model import Entry

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from fleet.fleet import Fleet, Replica
    from fleet.official import Official
    from rollbook.model.identifiers import ServiceKey

SCALE = float(os.environ.get("ROLLBOOK_REPLICAS_LOAD", "1"))
"""The size of the load: 1 is 2,000 instances and 200 subscribers."""

SERVICES = 20

SESSIONS, EACH = 80, 20
"""Clients with a session, and the instances of each."""

PLAIN = 400
"""Instances with their own heartbeats over HTTP, like those of Nacos 1.x clients."""

SUBSCRIBERS = 200

HEARTBEAT_INTERVAL = 5.0
"""Seconds between the heartbeats of plain HTTP clients."""

TRY = 3.0
"""A plain client's timeout in seconds, before it tries the next replica."""

SILENT = 30.0
"""The removal timeout in seconds."""

BORNE = 4.0
"""Seconds of these for which a publisher may stand still unnoticed. An instance is unhealthy after 15 s; a
plain client sends a heartbeat every 5 s, and may have to try three replicas."""


class Trouble(NamedTuple):
    """An error that a subscriber saw.

    Attributes:
        at: monotonic seconds.
        subscriber: its name.
        what: ``gone`` or ``unhealthy``.
        instance: service and key.
    """

    at: float
    subscriber: int
    what: str
    instance: str


class Stalls:
    """Times at which this process, and so every publisher in it, was not scheduled.

    Args:
        now: monotonic seconds.
    """

    def __init__(self, now: float) -> None:
        self._last = now
        self._found: list[tuple[float, float]] = []

    def look(self, now: float) -> None:
        """Record the time. To be called several times a second."""
        if now - self._last > 1.0:
            self._found.append((self._last, now))
        self._last = now

    def silenced(self, at: float) -> bool:
        """Whether publishers may have missed heartbeats before a time because of such a stall."""
        return sum(end - begin for begin, end in self._found if begin <= at <= end + SILENT) > BORNE


class Subscriber:
    """A subscriber of one service and of the pulse service."""

    def __init__(self, load: Load, number: int, addresses: list[str]) -> None:
        self.number = number
        self.client = Client(*addresses, rng=load.rng)
        self.service = f"orders-{number % SERVICES}"
        self.beaten: list[float] = []
        """When each pulse arrived."""
        self._load = load
        self.client.listen(self._on_event)

    async def start(self) -> None:
        self.client.start()
        await self.client.subscribe("pulse")
        self.list = await self.client.subscribe(self.service)

    def _on_event(self, event: events.Event) -> None:
        if not isinstance(event, events.ListChanged):
            return
        load = self._load
        load.shown += 1
        if event.service.name == "pulse":
            if event.change.put:
                self.beaten.append(load.now)
            return
        for key in event.change.drop:
            self._note("gone", event.service, key)
        for instance in event.change.put:
            if not instance.healthy:
                self._note("unhealthy", event.service, instance.key)

    def _note(self, what: str, service: ServiceKey, key: str) -> None:
        if key in self._load.living:
            self._load.troubles.append(Trouble(time.monotonic(), self.number, what, f"{service.name} {key}"))


class Plain:
    """An instance that sends heartbeats over HTTP, and tries the next replica after a failure."""

    def __init__(self, load: Load, number: int) -> None:
        self._load = load
        self.key = f"10.2.{number // 250}.{number % 250 + 1}:8080:DEFAULT"
        ip, port, _ = self.key.split(":")
        self._said = {"serviceName": f"orders-{number % SERVICES}", "ip": ip, "port": port}

    async def heartbeat(self) -> None:
        """Send a heartbeat, and register if the instance is unknown."""
        if (await self._ask("PUT", "instance/beat")).get("code") == 20404:
            await self._ask("POST", "instance")

    async def _ask(self, method: str, path: str) -> dict:
        urls = self._load.urls
        first = self._load.rng.randrange(len(urls))
        for url in itertools.islice(itertools.cycle(urls), first, first + len(urls)):
            with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                async with self._load.http.request(
                    method, f"{url}/nacos/v1/ns/{path}", params=self._said
                ) as answer:
                    if answer.status == 200:
                        found = json.loads(await answer.read() or b"{}") if method == "PUT" else {}
                        return found if isinstance(found, dict) else {}
        return {}


class Load:
    """All clients of the fleet.

    Attributes:
        living: keys of the running instances, once all were listed.
        troubles: the errors that subscribers saw.
        shown: the number of events that subscribers received.
    """

    def __init__(self, fleet: Fleet, official: Sequence[Official] = (), *, scale: float = SCALE) -> None:
        self.fleet = fleet
        self.official = official
        self.rng = random.Random()
        self.urls = fleet.urls
        self.living: set[str] = set()
        self.troubles: list[Trouble] = []
        self.shown = 0
        self._clock = StallAwareClock(time.monotonic())
        self._stalls = Stalls(time.monotonic())
        self._tasks: set[asyncio.Task[None]] = set()
        self._official = contextlib.AsyncExitStack()
        self._calm_since = 0.0
        self.publishers = [Client(*fleet.sessions, rng=self.rng) for _ in range(round(SESSIONS * scale))]
        self.plain = [Plain(self, n) for n in range(round(PLAIN * scale))]
        self.subscribers = [Subscriber(self, n, fleet.sessions) for n in range(round(SUBSCRIBERS * scale))]

    @property
    def now(self) -> float:
        """Seconds, without the time in which this process was not scheduled."""
        return self._clock.read_clock(time.monotonic())

    @property
    def each(self) -> int:
        """The number of instances of each service."""
        return len(self.living) // SERVICES

    async def __aenter__(self):
        try:
            await self._start()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def _start(self) -> None:
        self.http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(total=TRY)
        )
        self._do(self._look())
        for number, client in enumerate(self.publishers):
            client.start()
            ip = f"10.1.{number // 250}.{number % 250 + 1}"
            client.put(*(Entry(service=f"orders-{n % SERVICES}", ip=ip, port=n + 1) for n in range(EACH)))
            self.living |= {entry.key for entry in client.session.entries}
        for number, plain in enumerate(self.plain):
            self._do(self._send_heartbeats(plain, HEARTBEAT_INTERVAL * number / len(self.plain)))
            self.living.add(plain.key)
        for client in self.official:
            await self._official.enter_async_context(client)
            self.living |= client.keys
        await asyncio.gather(*(subscriber.start() for subscriber in self.subscribers))
        await self.calm()

    async def __aexit__(self, *exc: object) -> None:
        await self._official.aclose()
        for task in self._tasks:
            task.cancel()
        clients = [*self.publishers, *(subscriber.client for subscriber in self.subscribers)]
        await asyncio.gather(
            *self._tasks, *(client.aclose(release=False) for client in clients), return_exceptions=True
        )
        await self.http.close()

    def _do(self, work) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _look(self) -> None:
        while True:
            now = time.monotonic()
            self._clock.advance_clock(now)
            self._stalls.look(now)
            await asyncio.sleep(0.1)

    async def _send_heartbeats(self, plain: Plain, first: float) -> None:
        await plain.heartbeat()
        await asyncio.sleep(first)
        while True:
            await plain.heartbeat()
            await asyncio.sleep(HEARTBEAT_INTERVAL)

    # --- checks ---

    async def calm(self) -> None:
        """Wait until all instances are listed and healthy, and clear the recorded errors."""
        await self.complete()
        self.troubles.clear()
        self._calm_since = time.monotonic()

    def wrong(self) -> list[Any]:
        """Return the errors since then.

        Publishers run in this process. Errors that its own stalls explain are left out.
        """
        odd = [
            (at, (client.sdk.kind, shown))
            for client in self.official
            for at, shown in client.shown(self._calm_since)
            if shown != self.complete_counts[0]
        ]
        found = [*((trouble.at, trouble) for trouble in self.troubles), *odd]
        wrong = [what for at, what in found if not self._stalls.silenced(at)]
        if len(wrong) < len(found):
            print(f"not judged, for the tests had no processor: {len(found) - len(wrong)} troubles")
        return wrong

    async def complete(self, timeout: float = PATIENCE) -> None:
        """Wait until every subscriber and every running replica lists all instances as healthy."""

        async def everywhere() -> bool:
            seen = [subscriber.list.instances for subscriber in self.subscribers]
            wanted = self.each
            if not all(len(found) == wanted and all(i.healthy for i in found) for found in seen):
                return False
            running = [replica for replica in self.fleet if replica.running]
            return all([await self.listed(replica) == self.complete_counts for replica in running])

        await until(everywhere, timeout)

    @property
    def complete_counts(self) -> list[tuple[int, int]]:
        """The numbers of instances and of healthy ones in each service, when none is missing."""
        return [(self.each, self.each)] * SERVICES

    async def listed(self, replica: Replica) -> list[tuple[int, int]]:
        """Return the numbers of instances and of healthy ones that a replica lists for each service."""
        status, found = await replica.ask("GET", "/services?size=1000")
        if status != 200:
            return []
        counts = {s["service"]: (s["instances"], s["healthy"]) for s in found["services"]}
        return [counts.get(f"orders-{n}", (0, 0)) for n in range(SERVICES)]

    @contextlib.asynccontextmanager
    async def pulse(self, replica: Replica, interval: float = 0.5) -> AsyncIterator[Pulse]:
        """Change one instance repeatedly through a replica. All subscribers follow it."""
        async with Client(f"{replica.host.service}:7848") as client:
            pulses = asyncio.create_task(_pulse(client, interval))
            await until(self._pulsing)
            try:
                yield Pulse(self)
            finally:
                pulses.cancel()

    async def _pulsing(self) -> bool:
        return all(s.beaten and self.now - s.beaten[-1] < 1.0 for s in self.subscribers)


class Pulse:
    """The longest time that subscribers waited for an update."""

    def __init__(self, load: Load) -> None:
        self._load = load
        self._since = load.now

    def gaps(self) -> list[float]:
        """Return each subscriber's longest time without an update, in seconds."""
        return [max(self._waits(subscriber)) for subscriber in self._load.subscribers]

    def _waits(self, subscriber: Subscriber) -> Iterator[float]:
        times = [self._since, *(at for at in subscriber.beaten if at > self._since), self._load.now]
        return (later - earlier for earlier, later in itertools.pairwise(times))


async def _pulse(client: Client, interval: float) -> None:
    for n in itertools.count():
        client.put(Entry(service="pulse", ip="10.3.0.1", port=1, metadata={"n": str(n)}))
        await asyncio.sleep(interval)

"""Background load: publishers that use every protocol, and subscribers that record anomalies.

The publishers never stop sending heartbeats. A subscriber that sees an instance removed or unhealthy has
therefore found a bug, regardless of any replica or network faults.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, NamedTuple

import aiohttp
from tests.support.timeouts import LONG_TIMEOUT

from fleet.fleet import Fleet, ReplicaProcess, until
from fleet.official import OfficialClient
from rollbook import Client, events
from rollbook.clock import StallAwareClock
from rollbook.model import Entry
from rollbook.model.identifiers import ServiceKey

SCALE = float(os.environ.get("ROLLBOOK_REPLICAS_LOAD", "1"))
"""The scale factor for the load. A value of 1 runs 2,000 instances and 200 subscribers."""

SERVICES = 20

SESSION_PUBLISHERS, INSTANCES_PER_SESSION = 80, 20

HTTP_PUBLISHERS = 400
"""The number of instances that send individual HTTP heartbeats, as Nacos 1.x clients do."""

SUBSCRIBERS = 200

HEARTBEAT_INTERVAL = 5.0
"""Seconds between the heartbeats of plain HTTP clients."""

REQUEST_TIMEOUT = 3.0
"""Seconds that an HTTP publisher waits for a response before it tries the next replica."""

REMOVAL_TIMEOUT = 30.0
"""The removal timeout in seconds."""

TOLERATED_STALL = 4.0
"""The total seconds of stalls within one removal timeout that cannot make an instance unhealthy.

An instance becomes unhealthy after 15 seconds. An HTTP publisher sends a heartbeat every 5 seconds, and may
have to try three replicas.
"""


class Anomaly(NamedTuple):
    """A live instance that a subscriber saw as removed or unhealthy.

    Attributes:
        at: when the event arrived, in monotonic seconds.
        subscriber: the subscriber's number.
        what: ``gone`` or ``unhealthy``.
        instance: the service name and instance key.
    """

    at: float
    subscriber: int
    what: str
    instance: str


class StallTracker:
    """Tracks the periods in which this process, which runs the publishers, was not scheduled.

    Args:
        now: the current monotonic time.
    """

    def __init__(self, now: float) -> None:
        self._last = now
        self._found: list[tuple[float, float]] = []

    def tick(self, now: float) -> None:
        """Record a stall if the previous call was over a second ago. Call this several times per second."""
        if now - self._last > 1.0:
            self._found.append((self._last, now))
        self._last = now

    def explains_missed_heartbeats(self, at: float) -> bool:
        """Return whether recent stalls could have caused publishers to miss heartbeats at this time."""
        return (
            sum(end - begin for begin, end in self._found if begin <= at <= end + REMOVAL_TIMEOUT)
            > TOLERATED_STALL
        )


class Subscriber:
    """A client that subscribes to one ``orders`` service and to the ``pulse`` service."""

    def __init__(self, load: Load, number: int, addresses: list[str]) -> None:
        self.number = number
        self.client = Client(*addresses, rng=load.rng)
        self.service = f"orders-{number % SERVICES}"
        self.pulse_times: list[float] = []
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
                self.pulse_times.append(load.now)
            return
        for key in event.change.drop:
            self._record_anomaly("gone", event.service, key)
        for instance in event.change.put:
            if not instance.healthy:
                self._record_anomaly("unhealthy", event.service, instance.key)

    def _record_anomaly(self, what: str, service: ServiceKey, key: str) -> None:
        if key in self._load.live_keys:
            self._load.anomalies.append(Anomaly(time.monotonic(), self.number, what, f"{service.name} {key}"))


class HttpPublisher:
    """An instance that sends heartbeats over HTTP, and tries the next replica after a failure."""

    def __init__(self, load: Load, number: int) -> None:
        self._load = load
        self.key = f"10.2.{number // 250}.{number % 250 + 1}:8080:DEFAULT"
        ip, port, _ = self.key.split(":")
        self._params = {"serviceName": f"orders-{number % SERVICES}", "ip": ip, "port": port}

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
                    method, f"{url}/nacos/v1/ns/{path}", params=self._params
                ) as answer:
                    if answer.status == 200:
                        found = json.loads(await answer.read() or b"{}") if method == "PUT" else {}
                        return found if isinstance(found, dict) else {}
        return {}


class Load:
    """All clients of the fleet.

    Attributes:
        live_keys: the keys of the instances that must stay registered.
        anomalies: the false removals and health changes that subscribers saw.
        shown: the number of events that subscribers received.
    """

    def __init__(
        self, fleet: Fleet, official: Sequence[OfficialClient] = (), *, scale: float = SCALE
    ) -> None:
        self.fleet = fleet
        self.official = official
        self.rng = random.Random()
        self.urls = fleet.urls
        self.live_keys: set[str] = set()
        self.anomalies: list[Anomaly] = []
        self.shown = 0
        self._clock = StallAwareClock(time.monotonic())
        self._stalls = StallTracker(time.monotonic())
        self._tasks: set[asyncio.Task[None]] = set()
        self._official = contextlib.AsyncExitStack()
        self._reset_at = 0.0
        self.publishers = [
            Client(*fleet.sessions, rng=self.rng) for _ in range(round(SESSION_PUBLISHERS * scale))
        ]
        self.plain = [HttpPublisher(self, n) for n in range(round(HTTP_PUBLISHERS * scale))]
        self.subscribers = [Subscriber(self, n, fleet.sessions) for n in range(round(SUBSCRIBERS * scale))]

    @property
    def now(self) -> float:
        """The monotonic time in seconds, excluding stalls of this process."""
        return self._clock.read_clock(time.monotonic())

    @property
    def instances_per_service(self) -> int:
        """The number of instances of each service."""
        return len(self.live_keys) // SERVICES

    async def __aenter__(self):
        try:
            await self._start()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def _start(self) -> None:
        self.http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT)
        )
        self._spawn(self._track_stalls())
        for number, client in enumerate(self.publishers):
            client.start()
            ip = f"10.1.{number // 250}.{number % 250 + 1}"
            client.put(
                *(
                    Entry(service=f"orders-{n % SERVICES}", ip=ip, port=n + 1)
                    for n in range(INSTANCES_PER_SESSION)
                )
            )
            self.live_keys |= {entry.key for entry in client.session.entries}
        for number, plain in enumerate(self.plain):
            self._spawn(self._send_heartbeats(plain, HEARTBEAT_INTERVAL * number / len(self.plain)))
            self.live_keys.add(plain.key)
        for client in self.official:
            await self._official.enter_async_context(client)
            self.live_keys |= client.keys
        await asyncio.gather(*(subscriber.start() for subscriber in self.subscribers))
        await self.reset()

    async def __aexit__(self, *exc: object) -> None:
        await self._official.aclose()
        for task in self._tasks:
            task.cancel()
        clients = [*self.publishers, *(subscriber.client for subscriber in self.subscribers)]
        await asyncio.gather(
            *self._tasks, *(client.aclose(release=False) for client in clients), return_exceptions=True
        )
        await self.http.close()

    def _spawn(self, work) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _track_stalls(self) -> None:
        while True:
            now = time.monotonic()
            self._clock.advance_clock(now)
            self._stalls.tick(now)
            await asyncio.sleep(0.1)

    async def _send_heartbeats(self, plain: HttpPublisher, first: float) -> None:
        await plain.heartbeat()
        await asyncio.sleep(first)
        while True:
            await plain.heartbeat()
            await asyncio.sleep(HEARTBEAT_INTERVAL)

    # --- checks ---

    async def reset(self) -> None:
        """Wait until all instances are registered and healthy, and then clear the recorded anomalies."""
        await self.wait_all_healthy()
        self.anomalies.clear()
        self._reset_at = time.monotonic()

    def unexplained_anomalies(self) -> list[Any]:
        """Return the anomalies seen since the last :meth:`reset`.

        The publishers run in this process, so anomalies that its own stalls can explain are ignored.
        """
        odd = [
            (at, (client.sdk.kind, shown))
            for client in self.official
            for at, shown in client.shown(self._reset_at)
            if shown != self.expected_counts[0]
        ]
        found = [*((anomaly.at, anomaly) for anomaly in self.anomalies), *odd]
        wrong = [what for at, what in found if not self._stalls.explains_missed_heartbeats(at)]
        if len(wrong) < len(found):
            print(f"ignored {len(found) - len(wrong)} anomalies because the test process stalled")
        return wrong

    async def wait_all_healthy(self, timeout: float = LONG_TIMEOUT) -> None:
        """Wait until every subscriber and every running replica lists all instances as healthy."""

        async def everywhere() -> bool:
            seen = [subscriber.list.instances for subscriber in self.subscribers]
            wanted = self.instances_per_service
            if not all(len(found) == wanted and all(i.healthy for i in found) for found in seen):
                return False
            running = [replica for replica in self.fleet if replica.running]
            return all([await self.instance_counts(replica) == self.expected_counts for replica in running])

        await until(everywhere, timeout)

    @property
    def expected_counts(self) -> list[tuple[int, int]]:
        """The expected total and healthy instance counts for each service."""
        return [(self.instances_per_service, self.instances_per_service)] * SERVICES

    async def instance_counts(self, replica: ReplicaProcess) -> list[tuple[int, int]]:
        """Return the total and healthy instance counts that a replica reports for each service."""
        status, found = await replica.ask("GET", "/services?size=1000")
        if status != 200:
            return []
        counts = {s["service"]: (s["instances"], s["healthy"]) for s in found["services"]}
        return [counts.get(f"orders-{n}", (0, 0)) for n in range(SERVICES)]

    @contextlib.asynccontextmanager
    async def pulse(self, replica: ReplicaProcess, interval: float = 0.5) -> AsyncIterator[Pulse]:
        """Periodically update an instance that all subscribers watch, through the given replica."""
        async with Client(f"{replica.host.service}:7848") as client:
            pulses = asyncio.create_task(_pulse(client, interval))
            await until(self._pulsing)
            try:
                yield Pulse(self)
            finally:
                pulses.cancel()

    async def _pulsing(self) -> bool:
        return all(s.pulse_times and self.now - s.pulse_times[-1] < 1.0 for s in self.subscribers)


class Pulse:
    """Measures how long each subscriber goes without receiving an update."""

    def __init__(self, load: Load) -> None:
        self._load = load
        self._since = load.now

    def gaps(self) -> list[float]:
        """Return each subscriber's longest time without an update, in seconds."""
        return [max(self._waits(subscriber)) for subscriber in self._load.subscribers]

    def _waits(self, subscriber: Subscriber) -> Iterator[float]:
        times = [self._since, *(at for at in subscriber.pulse_times if at > self._since), self._load.now]
        return (later - earlier for earlier, later in itertools.pairwise(times))


async def _pulse(client: Client, interval: float) -> None:
    for n in itertools.count():
        client.put(Entry(service="pulse", ip="10.3.0.1", port=1, metadata={"n": str(n)}))
        await asyncio.sleep(interval)

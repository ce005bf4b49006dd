"""A sidecar's lookup latency, memory, idle load and start time.

It has an application, saves its lists, and follows 50 services of 20 instances. Latencies are the time from a
change at the registry until a lookup has it, and the time of a request at half the rate that a bare aiohttp
server can answer.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from benchmarks.clients.http_load import HttpLoad, get, request
from benchmarks.clients.web_socket import connect, masked
from benchmarks.harness import machine, sample_instances, stolen_time
from benchmarks.harness.process import Bare, Process, Registry, Sidecar
from benchmarks.harness.report import Result, Row, Spread
from rollbook import protocol

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from benchmarks.clients.web_socket import WebSocket
    from benchmarks.harness.comparison import Options
    from benchmarks.harness.stolen_time import Span

SERVICES: Final = 50
INSTANCES: Final = 20
TIMES: Final = 3
SETTLE: Final = 1.0
IDLE: Final = 10.0
"""Seconds without any change."""

CHANGES: Final = 300
STARTS: Final = 8
CONNECTIONS: Final = 32
TICK: Final = 0.001
"""Seconds between two checks for due requests."""

PATIENCE: Final = 30.0

_encode = msgspec.msgpack.Encoder().encode
_answers = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


def _highest(values: Sequence[float], share: float) -> float:
    return sorted(values)[min(len(values) - 1, int(len(values) * share))]


def _late(name: str, ours: list[list[Span]], limits: list[list[Span]], away: list[Span]) -> list[Row]:
    """Return rows of the 99th percentile: of all values, and of those during which the core was not away."""

    def row(name: str, ours: list[list[Span]], limits: list[list[Span]]) -> Row:
        times = [
            [[1000 * (ended - began) for began, ended in spans] for spans in side] for side in (ours, limits)
        ]
        late = [Spread(tuple(_highest(found, 0.99) for found in side)) for side in times]
        middle = Spread(tuple(_highest(found, 0.5) for found in times[0]))
        count = Spread(tuple(float(len(found)) for found in times[0]))
        return Row(name=name, unit="ms", ours=late[0], limit=late[1], more={"p50": middle, "count": count})

    rows = [row(name, ours, limits)]
    if away:
        left = [[stolen_time.without(away, spans) for spans in side] for side in (ours, limits)]
        rows.append(row(f"{name}, while no core was taken away", *left))
    return rows


# --- requests at a fixed rate ---


class _Asker(asyncio.Protocol):
    def __init__(self, paced: _Paced) -> None:
        self._paced = paced
        self._transport: asyncio.Transport | None = None
        self._due = 0.0
        self._missing = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def ask(self, due: float) -> None:
        assert self._transport is not None
        self._due = due
        self._missing = self._paced.length
        self._transport.write(self._paced.request)

    def data_received(self, data: bytes) -> None:
        self._missing -= len(data)
        if self._missing <= 0:
            self._paced.answered(self, self._due)


class _Paced:
    """Sends requests at a fixed rate, however long the responses take.

    A request without a free connection waits for one. Its time counts from when it was due.
    """

    def __init__(self, port: int, path: str) -> None:
        self.request = request("GET", path)
        self.length = 0
        self._answers: list[Span] = []
        self._due: collections.deque[float] = collections.deque()
        self._free: collections.deque[_Asker] = collections.deque()
        self._port = port

    async def run(self, rate: float, seconds: float) -> list[Span]:
        """Return when each request was due and answered."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        writer.write(self.request)
        head = await reader.readuntil(b"\r\n\r\n")
        self.length = len(head) + int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0])
        writer.close()
        loop = asyncio.get_running_loop()
        made = [
            await loop.create_connection(lambda: _Asker(self), "127.0.0.1", self._port)
            for _ in range(CONNECTIONS)
        ]
        self._free.extend(asker for _, asker in made)
        began, sent = time.perf_counter(), 0
        while (now := time.perf_counter()) < began + seconds:
            while sent < (now - began) * rate:
                self._due.append(now)
                sent += 1
            self._ask()
            await asyncio.sleep(TICK)
        async with asyncio.timeout(PATIENCE):
            while len(self._answers) < sent:
                await asyncio.sleep(TICK)
        for transport, _ in made:
            transport.close()
        return self._answers

    def answered(self, asker: _Asker, due: float) -> None:
        """Record a response."""
        self._answers.append((due, time.perf_counter()))
        self._free.append(asker)
        self._ask()

    def _ask(self) -> None:
        while self._due and self._free:
            self._free.popleft().ask(self._due.popleft())


async def _half_of_the_limit(sidecar: Sidecar, options: Options) -> list[Row]:
    path = "/services/orders-0"
    size = len(get(sidecar.port, path))
    ours: list[list[Span]] = []
    limits: list[list[Span]] = []
    with Bare(list=size) as bare:
        load = HttpLoad(bare.port, iter(lambda: request("GET", path), None))
        await load.start()
        await asyncio.sleep(options.warm_up)
        done = load.done()
        await asyncio.sleep(options.seconds)
        rate = (load.done() - done) / options.seconds / 2
        await load.stop()
        with stolen_time.noted() as away:
            for _ in range(options.rounds):
                for port, found in ((sidecar.port, ours), (bare.port, limits)):
                    found.append(await _Paced(port, path).run(rate, options.seconds))
    return _late(f"lookup, p99 at {rate:,.0f} a second", ours, limits, away)


# --- from a change until lookups have it ---


class _Changes:
    """Makes changes over one session, and follows them over another for the limit."""

    def __init__(self) -> None:
        self.arrived = asyncio.Event()
        self.at = 0.0
        self._attached = asyncio.Event()
        self._subscribed = asyncio.Event()

    async def run(self, registry: Registry, sidecar: Sidecar) -> tuple[list[Span], list[Span]]:
        """Return the start and end of each change, for a lookup and for a plain subscriber."""
        publisher = await connect(registry.session_port, self._answered)
        publisher.write(masked(_encode(protocol.Attach(lease="changes"))))
        await self._attached.wait()
        subscriber = await connect(registry.session_port, self._on_push)
        subscriber.write(masked(_encode(protocol.Subscribe(id=1, service="changing"))))
        await self._subscribed.wait()
        reader, writer = await asyncio.open_connection("127.0.0.1", sidecar.port)
        lookup = request("GET", "/services/changing")
        lookups, pushes = [], []
        for number in range(CHANGES):
            self.arrived.clear()
            wanted = f'"{sample_instances.address(number + 1)}"'.encode()
            frame = masked(
                _encode(
                    protocol.Register(id=number + 1, entries=[sample_instances.entry(number + 1, "changing")])
                )
            )
            began = time.perf_counter()
            publisher.write(frame)
            async with asyncio.timeout(PATIENCE):
                while True:
                    writer.write(lookup)
                    head = await reader.readuntil(b"\r\n\r\n")
                    length = int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0])
                    if wanted in await reader.readexactly(length):
                        break
                lookups.append((began, time.perf_counter()))
                await self.arrived.wait()
            pushes.append((began, self.at))
            publisher.write(
                masked(
                    _encode(
                        protocol.Deregister(
                            id=10**6 + number, entries=[sample_instances.entry(number + 1, "changing").ref]
                        )
                    )
                )
            )
            await asyncio.sleep(0.005)
        for socket in (publisher, subscriber):
            socket.close()
        writer.close()
        return lookups, pushes

    def _answered(self, _: WebSocket, payload: bytes) -> None:
        if isinstance(_answers.decode_registry_frame(payload), protocol.Attached):
            self._attached.set()

    def _on_push(self, socket: WebSocket, payload: bytes) -> None:
        now = time.perf_counter()
        answer = _answers.decode_registry_frame(payload)
        if isinstance(answer, protocol.Snapshot | protocol.Delta):
            socket.write(masked(_encode(protocol.Ack(service="changing", revision=answer.revision))))
            self._subscribed.set()
        if isinstance(answer, protocol.Delta) and answer.put and not self.arrived.is_set():
            self.at = now
            self.arrived.set()


async def _change_to_lookup(registry: Registry, sidecar: Sidecar, options: Options) -> list[Row]:
    ours: list[list[Span]] = []
    limits: list[list[Span]] = []
    with stolen_time.noted() as away:
        for _ in range(options.rounds):
            lookups, pushes = await _Changes().run(registry, sidecar)
            ours.append(lookups)
            limits.append(pushes)
    return _late("a change at the registry, until a lookup has it, p99", ours, limits, away)


# --- memory, idle load and start ---


def _running_seconds(process: Process) -> float:
    """Return a process' processor time with a finer resolution than 10 ms."""
    tasks = Path(f"/proc/{process.pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


@contextlib.asynccontextmanager
async def _beside_application(registry: Registry, service: str) -> AsyncIterator[Sidecar]:
    """Yield a sidecar that is not started yet, with an application and a cache file."""
    application = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as directory:
        sidecar = Sidecar(
            registry.session_port,
            {
                "ROLLBOOK_SERVICE": service,
                "ROLLBOOK_PORTS": str(application.sockets[0].getsockname()[1]),
                "ROLLBOOK_CACHE_DIR": directory,
            },
        )
        try:
            yield sidecar
        finally:
            sidecar.stop()
            application.close()


async def _time_first_heartbeat(registry: Registry, service: str) -> float:
    """Start a sidecar beside a running application. Returns the time until it is registered and healthy."""
    async with _beside_application(registry, service) as sidecar, asyncio.timeout(PATIENCE):
        began = time.perf_counter()
        sidecar.start()
        while True:
            body = await asyncio.to_thread(get, registry.port, f"/services/{service}")
            if any(instance["healthy"] for instance in json.loads(body)["instances"]):
                return time.perf_counter() - began
            await asyncio.sleep(TICK)


def _listens() -> float:
    bare = Bare()
    began = time.perf_counter()
    try:
        bare.start()
        bare.wait_ready(TICK)
        return time.perf_counter() - began
    finally:
        bare.stop()


async def _rest(sidecar: Sidecar) -> tuple[float, float]:
    """Return an idle sidecar's memory in MiB, and its processor use in percent of a core."""
    for number in range(SERVICES):
        await asyncio.to_thread(get, sidecar.port, f"/services/orders-{number}")
    await asyncio.sleep(SETTLE)
    size, used = machine.resident_mib(sidecar.pid), _running_seconds(sidecar)
    await asyncio.sleep(IDLE)
    return size, 100 * (_running_seconds(sidecar) - used) / IDLE


async def run(options: Options) -> Result:
    sizes, bare_sizes, idle = [], [], []
    rows: list[Row] = []
    with Registry(sample_instances.LONG) as registry:
        for number in range(SERVICES):
            first = number * INSTANCES
            await sample_instances.register(
                registry.port, range(first, first + INSTANCES), f"orders-{number}"
            )
        for last in range(TIMES):
            async with _beside_application(registry, "resting") as sidecar:
                sidecar.start()
                await asyncio.to_thread(sidecar.wait_ready)
                size, busy = await _rest(sidecar)
                sizes.append(size)
                idle.append(busy)
                if last == TIMES - 1:
                    rows = [
                        *await _change_to_lookup(registry, sidecar, options),
                        *await _half_of_the_limit(sidecar, options),
                    ]
            with Bare() as bare:
                bare_sizes.append(machine.resident_mib(bare.pid))
        starts, bare_starts = [], []
        for number in range(STARTS + 1):
            began = await _time_first_heartbeat(registry, f"started-{number}")
            listened = await asyncio.to_thread(_listens)
            if number:  # the first start compiles modules and fills the page cache
                starts.append(1000 * began)
                bare_starts.append(1000 * listened)
    rows += [
        Row(
            name=f"resident memory with {SERVICES} services of {INSTANCES}",
            unit="MiB",
            ours=Spread(tuple(sizes)),
            limit=Spread(tuple(bare_sizes)),
        ),
        Row(name="of a core, when nothing happens", unit="%", ours=Spread(tuple(idle)), limit=None),
        Row(
            name="from its start until its application is in the book, healthy",
            unit="ms",
            ours=Spread(tuple(starts)),
            limit=Spread(tuple(bare_starts)),
        ),
    ]
    return Result(
        rows=rows,
        limit="a bare subscriber's WebSocket; for the others a bare aiohttp server",
        notes=[f"{CHANGES} changes a round; {TIMES} sidecars, {IDLE:g} s of rest each; {STARTS} starts"],
        steady=False,
    )

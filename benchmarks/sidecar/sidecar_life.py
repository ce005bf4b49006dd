"""A sidecar's lookup latency, memory usage, idle CPU usage, and startup time.

The sidecar registers an application, keeps a disk cache, and subscribes to 50 services of 20 instances. Two
latencies are measured: the time until a registry change appears in lookups, and the response time at half of
the baseline server's maximum throughput.
"""

import asyncio
import collections
import contextlib
import json
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final, cast

import msgspec

from benchmarks.clients.http_load import HttpLoad, get, request
from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import machine, sample_instances, stolen_time
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer, Process, Registry, Sidecar
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.harness.stolen_time import Span
from rollbook import protocol

SERVICES: Final = 50
INSTANCES: Final = 20
ROUNDS: Final = 3
SETTLE_SECONDS: Final = 1.0
IDLE: Final = 10.0
"""The duration of the idle CPU measurement in seconds."""

CHANGES: Final = 300
STARTS: Final = 8
CONNECTIONS: Final = 32
TICK: Final = 0.001
"""Seconds between two checks for due requests."""

TIMEOUT: Final = 30.0

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


def _percentile(values: Sequence[float], share: float) -> float:
    return sorted(values)[min(len(values) - 1, int(len(values) * share))]


def _latency_rows(
    name: str, ours: list[list[Span]], limits: list[list[Span]], stolen: list[Span]
) -> list[Row]:
    """Return a p99 row for all samples and, if CPU time was stolen, another for the unaffected samples."""

    def row(name: str, ours: list[list[Span]], limits: list[list[Span]]) -> Row:
        times = [
            [[1000 * (ended - began) for began, ended in spans] for spans in side] for side in (ours, limits)
        ]
        late = [Spread(tuple(_percentile(found, 0.99) for found in side)) for side in times]
        middle = Spread(tuple(_percentile(found, 0.5) for found in times[0]))
        count = Spread(tuple(float(len(found)) for found in times[0]))
        return Row(name=name, unit="ms", ours=late[0], limit=late[1], more={"p50": middle, "count": count})

    rows = [row(name, ours, limits)]
    if stolen:
        left = [[stolen_time.without(stolen, spans) for spans in side] for side in (ours, limits)]
        rows.append(row(f"{name}, while no core was taken away", *left))
    return rows


# --- requests at a fixed rate ---


class _Connection(asyncio.Protocol):
    def __init__(self, paced: _FixedRateLoad) -> None:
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
            self._paced.record_response(self, self._due)


class _FixedRateLoad:
    """Sends requests at a fixed rate, regardless of how long the responses take.

    Latency is measured from each request's scheduled time, so it includes any wait for a free connection.
    """

    def __init__(self, port: int, path: str) -> None:
        self.request = request("GET", path)
        self.length = 0
        self._answers: list[Span] = []
        self._due: collections.deque[float] = collections.deque()
        self._free: collections.deque[_Connection] = collections.deque()
        self._port = port

    async def run(self, rate: float, seconds: float) -> list[Span]:
        """Return the scheduled time and the completion time of each request."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        writer.write(self.request)
        head = await reader.readuntil(b"\r\n\r\n")
        self.length = len(head) + int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0])
        writer.close()
        loop = asyncio.get_running_loop()
        made = [
            await loop.create_connection(lambda: _Connection(self), "127.0.0.1", self._port)
            for _ in range(CONNECTIONS)
        ]
        self._free.extend(connection for _, connection in made)
        began, sent = time.perf_counter(), 0
        while (now := time.perf_counter()) < began + seconds:
            while sent < (now - began) * rate:
                self._due.append(now)
                sent += 1
            self._ask()
            await asyncio.sleep(TICK)
        async with asyncio.timeout(TIMEOUT):
            while len(self._answers) < sent:
                await asyncio.sleep(TICK)
        for transport, _ in made:
            transport.close()
        return self._answers

    def record_response(self, connection: _Connection, due: float) -> None:
        self._answers.append((due, time.perf_counter()))
        self._free.append(connection)
        self._ask()

    def _ask(self) -> None:
        while self._due and self._free:
            self._free.popleft().ask(self._due.popleft())


async def _measure_at_half_load(sidecar: Sidecar, options: Options) -> list[Row]:
    path = "/services/orders-0"
    size = len(get(sidecar.port, path))
    ours: list[list[Span]] = []
    limits: list[list[Span]] = []
    with BaselineServer(list=size) as bare:
        load = HttpLoad(bare.port, iter(lambda: request("GET", path), None))
        await load.start()
        await asyncio.sleep(options.warm_up)
        done = load.done()
        await asyncio.sleep(options.seconds)
        rate = (load.done() - done) / options.seconds / 2
        await load.stop()
        with stolen_time.record() as stolen:
            for _ in range(options.rounds):
                for port, found in ((sidecar.port, ours), (bare.port, limits)):
                    found.append(await _FixedRateLoad(port, path).run(rate, options.seconds))
    return _latency_rows(f"lookup, p99 at {rate:,.0f} a second", ours, limits, stolen)


# --- propagation of changes to lookups ---


class _Changes:
    """Makes changes over one session. A second session subscribes to them as the baseline."""

    def __init__(self) -> None:
        self.arrived = asyncio.Event()
        self.at = 0.0
        self._attached = asyncio.Event()
        self._subscribed = asyncio.Event()

    async def run(self, registry: Registry, sidecar: Sidecar) -> tuple[list[Span], list[Span]]:
        """Return the time span of each change, as seen by sidecar lookups and by the direct subscriber."""
        publisher = await connect(registry.session_port, self._on_response)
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
            async with asyncio.timeout(TIMEOUT):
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

    def _on_response(self, _: WebSocket, payload: bytes) -> None:
        if isinstance(_codec.decode_registry_frame(payload), protocol.Attached):
            self._attached.set()

    def _on_push(self, socket: WebSocket, payload: bytes) -> None:
        now = time.perf_counter()
        answer = _codec.decode_registry_frame(payload)
        if isinstance(answer, protocol.Snapshot | protocol.Delta):
            socket.write(masked(_encode(protocol.Ack(service="changing", revision=answer.revision))))
            self._subscribed.set()
        if isinstance(answer, protocol.Delta) and answer.put and not self.arrived.is_set():
            self.at = now
            self.arrived.set()


async def _change_to_lookup(registry: Registry, sidecar: Sidecar, options: Options) -> list[Row]:
    ours: list[list[Span]] = []
    limits: list[list[Span]] = []
    with stolen_time.record() as stolen:
        for _ in range(options.rounds):
            lookups, pushes = await _Changes().run(registry, sidecar)
            ours.append(lookups)
            limits.append(pushes)
    return _latency_rows("a change at the registry, until a lookup has it, p99", ours, limits, stolen)


# --- memory, idle CPU usage, and startup ---


def _running_seconds(process: Process) -> float:
    """Return the CPU time of a process from ``schedstat``, which is more precise than 10 ms clock ticks."""
    tasks = Path(f"/proc/{process.pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


@contextlib.asynccontextmanager
async def _sidecar_with_application(registry: Registry, service: str) -> AsyncIterator[Sidecar]:
    """Start a stub application, and yield an unstarted sidecar for it that has a disk cache."""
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
    """Start a sidecar, and return the seconds until its application is registered and healthy."""
    async with _sidecar_with_application(registry, service) as sidecar, asyncio.timeout(TIMEOUT):
        began = time.perf_counter()
        sidecar.start()
        while True:
            body = await asyncio.to_thread(get, registry.port, f"/services/{service}")
            if any(instance["healthy"] for instance in json.loads(body)["instances"]):
                return time.perf_counter() - began
            await asyncio.sleep(TICK)


def _time_baseline_startup() -> float:
    bare = BaselineServer()
    began = time.perf_counter()
    try:
        bare.start()
        bare.wait_ready(TICK)
        return time.perf_counter() - began
    finally:
        bare.stop()


async def _measure_idle(sidecar: Sidecar) -> tuple[float, float]:
    """Return an idle sidecar's memory in MiB and its CPU usage as a percentage of one core."""
    for number in range(SERVICES):
        await asyncio.to_thread(get, sidecar.port, f"/services/orders-{number}")
    await asyncio.sleep(SETTLE_SECONDS)
    size, used = machine.resident_mib(sidecar.pid), _running_seconds(sidecar)
    await asyncio.sleep(IDLE)
    return size, 100 * (_running_seconds(sidecar) - used) / IDLE


async def run(options: Options) -> Result:
    sizes, bare_sizes, idle = [], [], []
    rows: list[Row] = []
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        for number in range(SERVICES):
            first = number * INSTANCES
            await sample_instances.register(
                registry.port, range(first, first + INSTANCES), f"orders-{number}"
            )
        for last in range(ROUNDS):
            async with _sidecar_with_application(registry, "resting") as sidecar:
                sidecar.start()
                await asyncio.to_thread(sidecar.wait_ready)
                size, busy = await _measure_idle(sidecar)
                sizes.append(size)
                idle.append(busy)
                if last == ROUNDS - 1:
                    rows = [
                        *await _change_to_lookup(registry, sidecar, options),
                        *await _measure_at_half_load(sidecar, options),
                    ]
            with BaselineServer() as bare:
                bare_sizes.append(machine.resident_mib(bare.pid))
        starts, bare_starts = [], []
        for number in range(STARTS + 1):
            began = await _time_first_heartbeat(registry, f"started-{number}")
            listened = await asyncio.to_thread(_time_baseline_startup)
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
        limit="for change latency, a direct WebSocket subscription; otherwise, a bare aiohttp server",
        notes=[f"{CHANGES} changes per round; {ROUNDS} sidecars, each idle for {IDLE:g} s; {STARTS} starts"],
        steady=False,
    )

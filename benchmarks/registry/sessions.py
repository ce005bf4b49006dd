"""The CPU and memory usage of 10,000 idle sessions.

Each session has one instance and three subscriptions, and sends a heartbeat every five seconds. The baseline
is a server that receives and discards equivalent traffic on the same number of WebSockets.
"""

import asyncio
import ssl
import time
from typing import Final

import msgspec

from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import machine, sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer, Process, Registry
from benchmarks.harness.report import Result, Row, Spread
from rollbook import protocol
from rollbook_common.program.system_resources import raise_descriptor_limit

SESSIONS: Final = 10_000
SERVICES: Final = SESSIONS // sample_instances.PER_SERVICE
SUBSCRIPTIONS: Final = 3
INTERVAL: Final = 5.0
CONNECT_BATCH_SIZE: Final = 50

SLICES: Final = 500
"""Groups of sessions that send their heartbeats together."""

INTERVALS_PER_ROUND: Final = 2
"""The number of heartbeat intervals per round."""

_SETTINGS: Final = {**sample_instances.LONG_TIMEOUTS, "ROLLBOOK_MAX_SESSIONS": str(SESSIONS + 100)}
"""The timeouts are long because heartbeats start only after all sessions have connected."""

SETTLE_SECONDS: Final = 1.0
TIMEOUT: Final = 60.0

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class BenchmarkSession:
    """A session with its instance and subscriptions."""

    def __init__(self, number: int, tls: ssl.SSLContext | None = None) -> None:
        self._number = number
        self._tls = tls
        self._ready = asyncio.Event()
        self._missing = SUBSCRIPTIONS
        self._heartbeat_frame = b""
        self._socket: WebSocket | None = None

    async def set_up(self, port: int) -> None:
        self._socket = await connect(port, self._on_response, self._tls)
        self._socket.write(masked(_encode(protocol.Attach(lease=f"bench-{self._number}"))))
        await self._ready.wait()
        self._ready.clear()

    async def subscribe(self) -> None:
        """Subscribe to the session's own service and two others, and acknowledge their snapshots."""
        assert self._socket is not None
        for n in range(SUBSCRIPTIONS):
            service = f"orders-{(self._number // sample_instances.PER_SERVICE + n) % SERVICES}"
            self._socket.write(masked(_encode(protocol.Subscribe(id=n + 1, service=service))))
        await self._ready.wait()

    async def connect_to_baseline(self, port: int) -> None:
        self._socket = await connect(port, self._on_response)
        self._heartbeat_frame = masked(b"D" + bytes(len(_encode(protocol.Beat(term=1))) - 1))

    def heartbeat(self) -> None:
        """Send a heartbeat, or raise `RuntimeError` if the session has closed."""
        assert self._socket is not None
        if self._socket.failure:
            raise RuntimeError(self._socket.failure)
        self._socket.write(self._heartbeat_frame)

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def _on_response(self, socket: WebSocket, payload: bytes) -> None:
        match _codec.decode_registry_frame(payload):
            case protocol.Attached(term=term):
                self._heartbeat_frame = masked(_encode(protocol.Beat(term=term)))
                entry = sample_instances.entry(
                    self._number, f"orders-{self._number // sample_instances.PER_SERVICE}"
                )
                socket.write(masked(_encode(protocol.Register(id=1, entries=[entry]))))
            case protocol.Done():
                self._ready.set()
            case protocol.Snapshot(service=service, revision=revision):
                socket.write(masked(_encode(protocol.Ack(service=service, revision=revision))))
                self._missing -= 1
                if not self._missing:
                    self._ready.set()
            case protocol.Settled():
                pass
            case other:
                raise RuntimeError(f"expected attached, done or a list, got {other}")


async def open_all(clients: list[BenchmarkSession], port: int, *, bare: bool) -> None:
    async with asyncio.timeout(TIMEOUT):
        for first in range(0, len(clients), CONNECT_BATCH_SIZE):
            some = clients[first : first + CONNECT_BATCH_SIZE]
            await asyncio.gather(*(r.connect_to_baseline(port) if bare else r.set_up(port) for r in some))
        # Subscribe only after all instances are registered, so that no deltas are pushed.
        for first in range(0, 0 if bare else len(clients), CONNECT_BATCH_SIZE):
            await asyncio.gather(*(r.subscribe() for r in clients[first : first + CONNECT_BATCH_SIZE]))


async def _send_heartbeats(clients: list[BenchmarkSession]) -> None:
    """Send one heartbeat per session, spread evenly over the heartbeat interval."""
    began = asyncio.get_running_loop().time()
    each = -(-len(clients) // SLICES)
    for n in range(SLICES):
        for client in clients[n * each : (n + 1) * each]:
            client.heartbeat()
        await asyncio.sleep(began + (n + 1) * INTERVAL / SLICES - asyncio.get_running_loop().time())


class _Measurements:
    def __init__(self) -> None:
        self.busy: list[float] = []
        self.empty = 0.0
        self.full: list[float] = []

    async def measure(self, process: Process, clients: list[BenchmarkSession]) -> None:
        """Measure one round, or raise `RuntimeError` if the system does not report CPU time."""
        before, began = process.cpu_seconds, time.perf_counter()
        for _ in range(INTERVALS_PER_ROUND):
            await _send_heartbeats(clients)
        after, took = process.cpu_seconds, time.perf_counter() - began
        if before is None or after is None:
            raise RuntimeError("this system does not report the CPU time of processes")
        self.busy.append(100 * (after - before) / took)
        self.full.append(machine.resident_mib(process.pid))


async def run(options: Options) -> Result:
    count = min(SESSIONS, raise_descriptor_limit(SESSIONS))
    found = {}
    for bare in (False, True):
        with BaselineServer() if bare else Registry(_SETTINGS) as process:
            figures = found[bare] = _Measurements()
            await asyncio.sleep(SETTLE_SECONDS)
            figures.empty = machine.resident_mib(process.pid)
            clients = [BenchmarkSession(n) for n in range(count)]
            port = process.session_port if isinstance(process, Registry) else process.port
            await open_all(clients, port, bare=bare)
            process.reset_profile()
            for _ in range(min(options.rounds, 2)):
                await figures.measure(process, clients)
            for client in clients:
                client.close()
    ours, limit = found[False], found[True]
    what = f"{count:,} sessions"
    return Result(
        rows=[
            Row(
                name=f"{what}: share of a core",
                unit="%",
                ours=Spread(tuple(ours.busy)),
                limit=Spread(tuple(limit.busy)),
            ),
            Row(
                name=f"{what}: memory",
                unit="MiB",
                ours=Spread(tuple(ours.full)),
                limit=Spread(tuple(limit.full)),
            ),
            Row(
                name="each of them",
                unit="KiB",
                ours=Spread(tuple((full - ours.empty) * 1024 / count for full in ours.full)),
                limit=Spread(tuple((full - limit.empty) * 1024 / count for full in limit.full)),
            ),
        ],
        limit="a bare aiohttp server that discards equivalent traffic on the same number of WebSockets",
        notes=[
            (
                f"each session has one instance and subscribes to {SUBSCRIPTIONS} services of "
                f"{sample_instances.PER_SERVICE} instances"
            ),
            f"each session sends a heartbeat every {INTERVAL:g} s, evenly staggered",
            "resident memory includes the footprint of an empty registry",
        ],
    )

"""Processor time and memory of 10,000 sessions while nothing changes.

Each has one instance and three subscriptions, and sends a heartbeat every five seconds. The limit is a
server that discards as many frames of the same size on as many WebSockets.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

import msgspec

from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import machine, sample_instances
from benchmarks.harness.process import Bare, Registry
from benchmarks.harness.report import Result, Row, Spread
from rollbook import protocol
from rollbook_common.program.system_resources import raise_descriptor_limit

if TYPE_CHECKING:
    import ssl

    from benchmarks.harness.comparison import Options
    from benchmarks.harness.process import Process

SESSIONS: Final = 10_000
SERVICES: Final = SESSIONS // sample_instances.PER_SERVICE
SUBSCRIPTIONS: Final = 3
INTERVAL: Final = 5.0
AT_ONCE: Final = 50
"""Sessions opened at the same time."""

SLICES: Final = 500
"""Groups of sessions that send their heartbeats together."""

TIMES: Final = 2
"""Intervals in each round."""

_SETTINGS: Final = {**sample_instances.LONG, "ROLLBOOK_MAX_SESSIONS": str(SESSIONS + 100)}
"""No session sends heartbeats before the last is connected."""

SETTLE: Final = 1.0
PATIENCE: Final = 60.0

_encode = msgspec.msgpack.Encoder().encode
_answers = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class BenchmarkSession:
    """A session with its instance and subscriptions."""

    def __init__(self, number: int, tls: ssl.SSLContext | None = None) -> None:
        self._number = number
        self._tls = tls
        self._ready = asyncio.Event()
        self._missing = SUBSCRIPTIONS
        self._heartbeat_frame = b""
        self._socket: WebSocket | None = None

    async def enter(self, port: int) -> None:
        """Attach and register."""
        self._socket = await connect(port, self._answered, self._tls)
        self._socket.write(masked(_encode(protocol.Attach(lease=f"bench-{self._number}"))))
        await self._ready.wait()
        self._ready.clear()

    async def subscribe(self) -> None:
        """Subscribe to three services, of which the first is its own, and acknowledge their lists."""
        assert self._socket is not None
        for n in range(SUBSCRIPTIONS):
            service = f"orders-{(self._number // sample_instances.PER_SERVICE + n) % SERVICES}"
            self._socket.write(masked(_encode(protocol.Subscribe(id=n + 1, service=service))))
        await self._ready.wait()

    async def enter_bare(self, port: int) -> None:
        self._socket = await connect(port, self._answered)
        self._heartbeat_frame = masked(b"D" + bytes(len(_encode(protocol.Beat(term=1))) - 1))

    def heartbeat(self) -> None:
        """Send a heartbeat.

        Raises:
            RuntimeError: the session has ended.
        """
        assert self._socket is not None
        if self._socket.failure:
            raise RuntimeError(self._socket.failure)
        self._socket.write(self._heartbeat_frame)

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def _answered(self, socket: WebSocket, payload: bytes) -> None:
        match _answers.decode_registry_frame(payload):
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


async def open_all(residents: list[BenchmarkSession], port: int, *, bare: bool) -> None:
    async with asyncio.timeout(PATIENCE):
        for first in range(0, len(residents), AT_ONCE):
            some = residents[first : first + AT_ONCE]
            await asyncio.gather(*(r.enter_bare(port) if bare else r.enter(port) for r in some))
        # After all instances are registered, so that no list changes any more.
        for first in range(0, 0 if bare else len(residents), AT_ONCE):
            await asyncio.gather(*(r.subscribe() for r in residents[first : first + AT_ONCE]))


async def _send_heartbeats(residents: list[BenchmarkSession]) -> None:
    """Send one heartbeat for each, evenly over an interval."""
    began = asyncio.get_running_loop().time()
    each = -(-len(residents) // SLICES)
    for n in range(SLICES):
        for resident in residents[n * each : (n + 1) * each]:
            resident.heartbeat()
        await asyncio.sleep(began + (n + 1) * INTERVAL / SLICES - asyncio.get_running_loop().time())


class _Found:
    def __init__(self) -> None:
        self.busy: list[float] = []
        self.empty = 0.0
        self.full: list[float] = []

    async def measure(self, process: Process, residents: list[BenchmarkSession]) -> None:
        """Measure one round.

        Raises:
            RuntimeError: the system does not report processor time.
        """
        before, began = process.cpu_seconds, time.perf_counter()
        for _ in range(TIMES):
            await _send_heartbeats(residents)
        after, took = process.cpu_seconds, time.perf_counter() - began
        if before is None or after is None:
            raise RuntimeError("this system does not tell what processor time a process has used")
        self.busy.append(100 * (after - before) / took)
        self.full.append(machine.resident_mib(process.pid))


async def run(options: Options) -> Result:
    count = min(SESSIONS, raise_descriptor_limit(SESSIONS))
    found = {}
    for bare in (False, True):
        with Bare() if bare else Registry(_SETTINGS) as process:
            figures = found[bare] = _Found()
            await asyncio.sleep(SETTLE)
            figures.empty = machine.resident_mib(process.pid)
            residents = [BenchmarkSession(n) for n in range(count)]
            port = process.session_port if isinstance(process, Registry) else process.port
            await open_all(residents, port, bare=bare)
            process.profile_from_here()
            for _ in range(min(options.rounds, 2)):
                await figures.measure(process, residents)
            for resident in residents:
                resident.close()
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
        limit="a bare aiohttp server with as many WebSockets, and as many frames of as many bytes discarded",
        notes=[
            f"each has one instance, and follows {SUBSCRIPTIONS} lists of {sample_instances.PER_SERVICE}",
            f"each beats every {INTERVAL:g} s, all of them evenly",
            "resident memory: what a registry has without sessions is in it, too",
        ],
    )

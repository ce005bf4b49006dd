"""Garbage collection pauses with the registry's tuning, compared with Python's defaults.

Sessions register 100,000 instances in small batches and then update them, while another session sends 200
pings per second. Latency is measured from each ping's scheduled time to avoid coordinated omission.
"""

import asyncio
import contextlib
import gc
import re
import sys
import time
from collections.abc import Iterable
from typing import Final

import msgspec

from benchmarks.clients.http_load import get
from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Registry
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.soak.changes import percentile
from rollbook import Entry, protocol

INSTANCES: Final = 100_000
SESSIONS: Final = 100
CHANGES: Final = 50_000
PER_FRAME: Final = 20
"""Frames are small so that handling one takes less time than the pauses being measured."""

ROUNDS: Final = 2
PING: Final = 0.005

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class _Pings:
    """A session that measures ping latency."""

    def __init__(self) -> None:
        self._waits: list[tuple[float, float]] = []
        """The scheduled time and the latency of each ping."""
        self._due: dict[int, float] = {}

    async def run(self, port: int) -> None:
        """Ping until cancelled."""
        socket = await connect(port, self._on_message)
        try:
            began, n = time.perf_counter(), 0
            while True:
                n += 1
                self._due[n] = began + n * PING
                await asyncio.sleep(max(0.0, self._due[n] - time.perf_counter()))
                socket.write(masked(_encode(protocol.Ping(n=n))))
        finally:
            socket.close()

    def _on_message(self, _: WebSocket, payload: bytes) -> None:
        match _codec.decode_registry_frame(payload):
            case protocol.Pong(n=n):
                due = self._due.pop(n)
                self._waits.append((due, time.perf_counter() - due))

    def since(self, began: float) -> list[float]:
        """Return the latencies of the pings that were scheduled at or after ``began``."""
        return [wait for due, wait in self._waits if due >= began]


class _Publisher:
    """A session that registers instances with one frame in flight at a time."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._socket: WebSocket | None = None
        self._done = asyncio.Event()

    async def connect(self, port: int) -> None:
        self._socket = await connect(port, self._on_message)
        await self._ask(protocol.Attach(lease=f"bench-{self._number}"))

    async def register(self, entries: Iterable[Entry]) -> None:
        """Register or change instances."""
        portion = list(entries)
        for at in range(0, len(portion), PER_FRAME):
            await self._ask(protocol.Register(id=1, entries=portion[at : at + PER_FRAME]))

    async def _ask(self, frame: protocol.Frame) -> None:
        assert self._socket is not None
        self._done.clear()
        self._socket.write(masked(_encode(frame)))
        await self._done.wait()

    def _on_message(self, _: WebSocket, payload: bytes) -> None:
        answer = _codec.decode_registry_frame(payload)
        if isinstance(answer, protocol.Refused):
            raise TypeError(f"expected attached or done, got {answer}")
        self._done.set()

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()


async def _measure(registry: Registry) -> dict[str, float]:
    """Measure a registry while it is filled and while its instances are updated."""
    pings = _Pings()
    pinging = asyncio.create_task(pings.run(registry.session_port))
    each = INSTANCES // SESSIONS
    publishers = [_Publisher(number) for number in range(SESSIONS)]
    entries = [
        [
            sample_instances.entry(n, f"orders-{n // sample_instances.PER_SERVICE}")
            for n in range(s * each, (s + 1) * each)
        ]
        for s in range(SESSIONS)
    ]
    found: dict[str, float] = {}
    try:
        for publisher in publishers:
            await publisher.connect(registry.session_port)
        registry.reset_profile()
        for phase, count in (("filling", each), ("changing", CHANGES // SESSIONS)):
            changed = [
                [
                    msgspec.structs.replace(e, metadata={**sample_instances.METADATA, "in": phase})
                    for e in portion[:count]
                ]
                for portion in entries
            ]
            began = await asyncio.to_thread(_read_gc_seconds, registry)
            used, at = registry.cpu_seconds or 0.0, time.perf_counter()
            # Run a few publishers concurrently, as during a cluster's startup.
            for first in range(0, SESSIONS, 4):
                several = zip(publishers[first : first + 4], changed[first : first + 4], strict=True)
                await asyncio.gather(*(p.register(portion) for p, portion in several))
            waits = pings.since(at)
            found[f"{phase}: a ping waits, p99, ms"] = percentile(waits, 0.99) * 1000
            found[f"{phase}: a ping waits at most, ms"] = max(waits) * 1000
            found[f"{phase}: processor time, s"] = (registry.cpu_seconds or 0.0) - used
            collected = await asyncio.to_thread(_read_gc_seconds, registry) - began
            found[f"{phase}: of it the collector's, s"] = collected
    finally:
        pinging.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await pinging
        for publisher in publishers:
            publisher.close()
    return found


def _read_gc_seconds(registry: Registry) -> float:
    """Return the registry's total garbage collection time in seconds."""
    text = get(registry.port, "/metrics").decode()
    found = re.findall(r'^rollbook_collector_pause_seconds_sum\{generation="."\} (\S+)$', text, re.MULTILINE)
    return sum(map(float, found))


async def run(_: Options) -> Result:
    sides: dict[str, list[dict[str, float]]] = {"plan": [], "defaults": []}
    defaults = (sys.executable, "-m", "benchmarks.harness.default_collector")
    # This process also holds many objects, and its own collection pauses would delay the pings.
    gc.disable()
    for _round in range(ROUNDS):
        for side, command in (("plan", ()), ("defaults", defaults)):
            with Registry(sample_instances.LONG_TIMEOUTS, command=command) as registry:
                sides[side].append(await _measure(registry))
    gc.enable()
    return Result(
        rows=[
            Row(
                name=name.rpartition(", ")[0],
                unit=name.rpartition(", ")[2],
                ours=Spread(tuple(found[name] for found in sides["plan"])),
                limit=Spread(tuple(found[name] for found in sides["defaults"])),
            )
            for name in sides["plan"][0]
        ],
        limit="the same registry with Python's default garbage collection thresholds",
        notes=[
            (
                f"{INSTANCES:,} instances across {SESSIONS} sessions, {PER_FRAME} per frame; "
                f"{CHANGES:,} changes"
            ),
            "latency is measured from each ping's scheduled time",
        ],
    )

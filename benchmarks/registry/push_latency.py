"""The time from a registration until all subscribers receive it, and the size of the push.

The changes are far enough apart that the registry does not merge them as a burst. The publisher and the
subscribers are WebSocket sessions in this process, so they share a clock. The baseline is a server that
broadcasts frames of the same size.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Result, Row, Spread
from rollbook import Entry, Instance, protocol
from rollbook.model.identifiers import format_instance_key
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_registry.discovery.subscriptions.push_rounds import MAX_PAUSE_SECONDS

SERVICE: Final = "orders"
TIMEOUT: Final = 60.0
PAUSE: Final = 0.001
"""Seconds between changes, which gives the server time to read the acknowledgments."""

WARM_UP: Final = 20
CHANGES_AT_100: Final = 1000
CHANGES_AT_1000: Final = 100
MANY: Final = 10_000
CHANGES_AT_MANY: Final = 10
ROUNDS_AT_MANY: Final = 2
CONNECT_BATCH_SIZE: Final = 50

CHANGED: Final = 5
"""The index of the instance to update, which is the same for every service size."""

SIZES: Final = (10, 1000)
"""The service sizes for which the size of a push is measured."""

_SETTINGS: Final = {"ROLLBOOK_MAX_SESSIONS": str(MANY + 100)}

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class Push:
    """A publisher and its subscribers."""

    def __init__(self) -> None:
        self.arrivals: list[float] = []
        self._subscribers: list[WebSocket] = []
        self._publisher: WebSocket | None = None
        self._ready = asyncio.Event()
        self._all = asyncio.Event()
        self._wanted = 0
        self._expected = 0
        self._last = b""
        self._ack = b""

    @property
    def publisher(self) -> WebSocket:
        assert self._publisher is not None
        return self._publisher

    async def connect(self, port: int, subscribers: int, *, publisher: int = 0) -> None:
        """Open all connections and subscribe.

        Args:
            port: The port that the subscribers connect to.
            subscribers: The number of subscribers.
            publisher: The port that the publisher connects to. Defaults to ``port``.
        """
        async with asyncio.timeout(TIMEOUT):
            self._publisher = await self.open_publisher(publisher or port)
            await self.prepare_publisher()
            for first in range(0, subscribers, CONNECT_BATCH_SIZE):
                self._wanted = min(CONNECT_BATCH_SIZE, subscribers - first)
                self._ready.clear()
                some = await asyncio.gather(*(connect(port, self._subscribed) for _ in range(self._wanted)))
                for socket in some:
                    socket.write(self.subscription())
                await self._ready.wait()
                self._subscribers += some
        self._wanted = subscribers

    async def change(self, number: int) -> list[float]:
        """Make a change, and return each subscriber's latency in seconds.

        Raises:
            RuntimeError: A subscriber did not receive the change in time.
        """
        self.arrivals, self._expected = [], number
        self._all.clear()
        frame = self.registration(number)
        began = time.perf_counter()
        self.publisher.write(frame)
        try:
            async with asyncio.timeout(TIMEOUT):
                await self._all.wait()
        except TimeoutError:
            failures = {s.failure for s in (self.publisher, *self._subscribers) if s.failure}
            raise RuntimeError(f"{len(self.arrivals)} of {self._wanted} pushes arrived; {failures}") from None
        await asyncio.sleep(PAUSE)
        return [arrival - began for arrival in self.arrivals]

    def close(self) -> None:
        for socket in (self.publisher, *self._subscribers):
            socket.close()

    def _subscribed(self, socket: WebSocket, payload: bytes) -> None:
        socket.write(self.first_ack(payload))
        socket.on_message = self._on_push
        self._wanted -= 1
        if not self._wanted:
            self._ready.set()

    def _on_push(self, socket: WebSocket, payload: bytes) -> None:
        now = time.perf_counter()
        if payload != self._last:  # all subscribers get the same bytes, so they are parsed once
            self._last = payload
            self._ack = masked(self.ack(payload, self._expected))
        socket.write(self._ack)
        self.arrivals.append(now)
        if len(self.arrivals) == self._wanted:
            self._all.set()

    # --- Protocol messages, which subclasses override ---

    async def open_publisher(self, port: int) -> WebSocket:
        return await connect(port, self.on_publisher_message)

    async def prepare_publisher(self) -> None:
        """Attach the publisher's lease."""
        self._ready.clear()
        self.publisher.write(masked(_encode(protocol.Attach(lease="bench"))))
        await self._ready.wait()

    def on_publisher_message(self, _: WebSocket, payload: bytes) -> None:
        match _codec.decode_registry_frame(payload):
            case protocol.Attached() | protocol.Done():
                self._ready.set()
            case other:
                raise RuntimeError(f"expected attached or done, got {other}")

    def subscription(self) -> bytes:
        """Return a subscriber's first message."""
        return masked(_encode(protocol.Subscribe(id=1, service=SERVICE)))

    def first_ack(self, payload: bytes) -> bytes:
        """Return the acknowledgement of the first list."""
        answer = _codec.decode_registry_frame(payload)
        if not isinstance(answer, protocol.Snapshot):
            raise TypeError(f"expected a snapshot, got {answer}")
        return masked(_encode(protocol.Ack(service=SERVICE, revision=answer.revision)))

    def registration(self, number: int) -> bytes:
        """Return a frame that registers a new instance."""
        return masked(
            _encode(protocol.Register(id=number, entries=[sample_instances.entry(number, SERVICE)]))
        )

    def ack(self, payload: bytes, number: int) -> bytes:
        """Return the acknowledgment for a change, or raise `RuntimeError` if the change is unexpected."""
        answer = _codec.decode_registry_frame(payload)
        if not isinstance(answer, protocol.Delta) or [i.ip for i in answer.put] != [
            sample_instances.address(number)
        ]:
            raise RuntimeError(f"expected a delta with {sample_instances.address(number)}, got {answer}")
        return _encode(protocol.Ack(service=SERVICE, revision=answer.revision))


class BaselinePush(Push):
    """A publisher and its subscribers on the baseline server.

    Args:
        register: The size of a registration in bytes.
        delta: The size of a push in bytes.
        ack: The size of an acknowledgment in bytes.
    """

    def __init__(self, *, register: int, delta: int, ack: int) -> None:
        super().__init__()
        self._sizes = register, delta, ack

    async def prepare_publisher(self) -> None:
        """The baseline has no leases."""

    def subscription(self) -> bytes:
        return masked(b"S")

    def first_ack(self, payload: bytes) -> bytes:
        return masked(b"D" + payload)

    def registration(self, number: int) -> bytes:
        register, delta, _ = self._sizes
        frame = b"B" + delta.to_bytes(4) + bytes(3) + number.to_bytes(8)
        return masked(frame + bytes(register - len(frame)))

    def ack(self, payload: bytes, number: int) -> bytes:
        if int.from_bytes(payload[:8]) != number:
            raise RuntimeError(f"expected broadcast {number}")
        return b"D" + bytes(self._sizes[2] - 1)


def _instance(entry: Entry) -> Instance:
    return Instance(
        key=format_instance_key(ip=entry.ip, port=entry.port, cluster=entry.cluster),
        ip=entry.ip,
        port=entry.port,
        instance_id=entry.instance_id,
        metadata=entry.metadata,
    )


def estimate_frame_sizes() -> dict[str, int]:
    """Return the approximate sizes of the registry's frames for one change."""
    entry = sample_instances.entry(500, SERVICE)
    revision = "01234567.500"
    delta = protocol.Delta(
        service=SERVICE,
        base=revision,
        revision=revision,
        digest="0123456789abcdef",
        put=[_instance(entry)],
        at=time.time(),
    )
    return {
        "register": len(_encode(protocol.Register(id=500, entries=[entry]))),
        "delta": len(_encode(delta)),
        "ack": len(_encode(protocol.Ack(service=SERVICE, revision=revision))),
    }


class _Measurements:
    """All latencies of one side, in milliseconds."""

    def __init__(self) -> None:
        self.each: list[list[float]] = []
        self.last: list[list[float]] = []

    def begin(self) -> None:
        self.each.append([])
        self.last.append([])

    def add(self, seconds: list[float]) -> None:
        self.each[-1].extend(s * 1000 for s in seconds)
        self.last[-1].append(max(seconds) * 1000)


def percentile(values: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile. ``share`` is between 0 and 1."""
    return sorted(values)[max(0, math.ceil(share * len(values)) - 1)]


class _PushSizeProbe:
    """Measures the size of a push, using one session to both update and subscribe to a service."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._pushed: asyncio.Queue[bytes] = asyncio.Queue()

    async def change(self, port: int, size: int) -> int:
        """Fill the service, update one instance, and return the size of the resulting delta in bytes."""
        entries = [sample_instances.entry(n, self._service) for n in range(size)]
        async with asyncio.timeout(TIMEOUT):
            socket = await connect(port, lambda _, payload: self._pushed.put_nowait(payload))
            socket.write(masked(_encode(protocol.Attach(lease=self._service))))
            await self._pushed.get()
            socket.write(masked(_encode(protocol.Register(id=1, entries=entries))))
            await self._pushed.get()
            socket.write(masked(_encode(protocol.Subscribe(id=2, service=self._service))))
            snapshot = _codec.decode_registry_frame(await self._pushed.get())
            if not isinstance(snapshot, protocol.Snapshot) or len(snapshot.instances) != size:
                raise TypeError(f"expected a snapshot of {size}, got {snapshot}")
            socket.write(masked(_encode(protocol.Ack(service=self._service, revision=snapshot.revision))))
            changed = msgspec.structs.replace(entries[CHANGED], weight=2.0)
            socket.write(masked(_encode(protocol.Register(id=3, entries=[changed]))))
            await self._pushed.get()
            delta = await self._pushed.get()
            if not isinstance(_codec.decode_registry_frame(delta), protocol.Delta):
                raise TypeError(f"expected a delta, got {delta!r}")
            socket.close()
        return len(delta)


async def _bytes_of_a_change() -> list[Row]:
    entry = sample_instances.entry(CHANGED, SERVICE)
    least = len(_encode(_instance(entry)))
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        return [
            Row(
                name=f"a change in a service of {size:,}: bytes to each subscriber",
                unit="bytes",
                ours=Spread((await _PushSizeProbe(f"size-{size:05}").change(registry.session_port, size),)),
                limit=Spread((least,)),
            )
            for size in SIZES
        ]


async def run(options: Options) -> Result:
    rows: list[Row] = []
    sizes = estimate_frame_sizes()
    for subscribers, changes in ((100, CHANGES_AT_100), (1000, CHANGES_AT_1000)):
        with Registry(sample_instances.LONG_TIMEOUTS) as registry, BaselineServer() as bare:
            ours, limit = Push(), BaselinePush(**sizes)
            await ours.connect(registry.session_port, subscribers)
            await limit.connect(bare.port, subscribers)
            registry.reset_profile()
            bare.reset_profile()
            rows += await measure(ours, limit, subscribers, changes, options)
            ours.close()
            limit.close()
    rows += await _measure_many(min(MANY, raise_descriptor_limit(MANY)), sizes)
    rows += await _bytes_of_a_change()
    return Result(
        rows=rows,
        limit=(
            "a bare aiohttp server that exchanges WebSocket frames of the same size; for "
            "bytes, the size of the changed instance"
        ),
        notes=[
            f"{CHANGES_AT_100} changes with 100 subscribers, {CHANGES_AT_1000} with 1,000, one at a time",
            (
                f"{CHANGES_AT_MANY} changes with {MANY:,} subscribers in each of {ROUNDS_AT_MANY} "
                "rounds, interleaved with the baseline"
            ),
            f"each delta is {sizes['delta']} bytes",
            "results include client overhead, because one process reads all sockets",
        ],
    )


async def _measure_many(subscribers: int, sizes: dict[str, int]) -> list[Row]:
    """Connect one side at a time, because both together could exceed the limit on open files."""
    ours, limit = _Measurements(), _Measurements()
    for _ in range(ROUNDS_AT_MANY):
        for found, process in (
            (ours, Registry({**sample_instances.LONG_TIMEOUTS, **_SETTINGS})),
            (limit, BaselineServer()),
        ):
            with process:
                push = Push() if isinstance(process, Registry) else BaselinePush(**sizes)
                port = process.session_port if isinstance(process, Registry) else process.port
                await push.connect(port, subscribers)
                await push.change(1)
                process.reset_profile()
                found.begin()
                for n in range(CHANGES_AT_MANY):
                    # After a push to this many subscribers, the registry would delay the next one.
                    await asyncio.sleep(MAX_PAUSE_SECONDS)
                    found.add(await push.change(n + 2))
                push.close()
    return _rows(subscribers, ours, limit)


async def measure(ours: Push, limit: Push, subscribers: int, changes: int, options: Options) -> list[Row]:
    """Measure the push latency of Rollbook and the baseline in interleaved rounds."""
    found = {ours: _Measurements(), limit: _Measurements()}
    number = 0
    for _ in range(WARM_UP):
        number += 1
        for side in found:
            await side.change(number)
    for _ in range(options.rounds):
        for side, latencies in found.items():
            latencies.begin()
            for n in range(changes // options.rounds):
                latencies.add(await side.change(number + n + 1))
        number += changes // options.rounds
    return _rows(subscribers, found[ours], found[limit])


def _rows(subscribers: int, a: _Measurements, b: _Measurements) -> list[Row]:
    rows = []
    for what, x, y in (("any of them", a.each, b.each), ("the last", a.last, b.last)):
        for name, share in (("p50", 0.5), ("p99", 0.99), ("max", 1.0)):
            rows.append(
                Row(
                    name=f"{subscribers:,} subscribers, {what}: {name}",
                    unit="ms",
                    ours=Spread(tuple(percentile(r, share) for r in x)),
                    limit=Spread(tuple(percentile(r, share) for r in y)),
                )
            )
    return rows

"""The throughput of session heartbeats (``beat`` frames) for leases with 1 and 100 instances.

Heartbeats have no response, so each batch ends with a ping to provide backpressure. When the pong arrives,
the batch is counted and the next batch is sent.
"""

import asyncio
import ssl
from functools import partial
from typing import Final

import msgspec

from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Result
from rollbook import protocol

TIMEOUT: Final = 20.0
_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class Publisher:
    """A session that registers instances and sends heartbeats in batches.

    Args:
        number: Determines the lease ID and the instance addresses.
        entries: The number of instances to register.
        batch: The number of heartbeats per ping.
        tls: The client's TLS context, or ``None`` for plaintext.
    """

    def __init__(self, number: int, entries: int, batch: int, *, tls: ssl.SSLContext | None = None) -> None:
        self._lease = f"bench-{number}"
        self._entries = [
            sample_instances.entry(number * entries + n, f"orders-{number}") for n in range(entries)
        ]
        self._batch = batch
        self._tls = tls
        self._frames = b""
        self._socket: WebSocket | None = None
        self._registered = asyncio.Event()
        self._beating = False
        self.batches = 0

    async def set_up(self, port: int) -> None:
        self._socket = await connect(port, self._on_response, self._tls)
        self._socket.write(masked(_encode(protocol.Attach(lease=self._lease))))
        await self._registered.wait()

    async def connect_to_baseline(self, port: int) -> None:
        """Connect to the baseline server, and prepare frames of the same size as the real ones."""
        self._socket = await connect(port, self._on_pong)
        heartbeat = _encode(protocol.Beat(term=1))
        ping = _encode(protocol.Ping(n=1))
        self._frames = masked(b"D" + bytes(len(heartbeat) - 1)) * self._batch + masked(
            b"P" + bytes(len(ping) - 1)
        )

    def start_heartbeats(self) -> None:
        assert self._socket is not None
        self._beating = True
        self._socket.write(self._frames)

    def pause(self) -> None:
        """Stop after the current batch."""
        self._beating = False

    @property
    def failure(self) -> str:
        """The error, if there was one."""
        return self._socket.failure if self._socket else ""

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def _on_response(self, socket: WebSocket, payload: bytes) -> None:
        match _codec.decode_registry_frame(payload):
            case protocol.Attached(term=term):
                heartbeat = masked(_encode(protocol.Beat(term=term)))
                self._frames = heartbeat * self._batch + masked(_encode(protocol.Ping(n=1)))
                socket.write(masked(_encode(protocol.Register(id=1, entries=self._entries))))
            case protocol.Done():
                socket.on_message = self._on_pong
                self._registered.set()
            case other:
                raise RuntimeError(f"expected attached or done, got {other}")

    def _on_pong(self, socket: WebSocket, payload: bytes) -> None:
        if len(payload) > 32:
            raise RuntimeError(f"expected a pong, got {payload!r}")
        self.batches += 1
        if self._beating:
            socket.write(self._frames)


class Publishers:
    """A group of sessions that stay connected to one server between rounds."""

    def __init__(self, publishers: list[Publisher]) -> None:
        self._publishers = publishers

    async def start(self) -> None:
        for publisher in self._publishers:
            publisher.start_heartbeats()

    def done(self) -> int:
        """Return the number of acknowledged batches, or raise `RuntimeError` if a session has closed."""
        for publisher in self._publishers:
            if publisher.failure:
                raise RuntimeError(publisher.failure)
        return sum(p.batches for p in self._publishers)

    async def stop(self) -> None:
        """Pause until the next round."""
        for publisher in self._publishers:
            publisher.pause()
        before = -1
        while before != (before := self.done()):
            await asyncio.sleep(0.02)


SCENARIOS: Final = (
    # name, sessions, instances of each lease, heartbeats between pings
    ("leases of 1, 64 frames at a time", 16, 1, 64),
    ("leases of 1, each frame alone", 500, 1, 1),
    ("leases of 100, 64 frames at a time", 16, 100, 64),
)


async def run(options: Options) -> Result:
    rows = []
    with Registry(sample_instances.LONG_TIMEOUTS) as registry, BaselineServer() as bare:
        for scene, (name, sessions, entries, batch) in enumerate(SCENARIOS):
            ours = [Publisher(1000 * scene + n, entries, batch) for n in range(sessions)]
            limit = [Publisher(1000 * scene + n, entries, batch) for n in range(sessions)]
            async with asyncio.timeout(TIMEOUT):
                for a, b in zip(ours, limit, strict=True):
                    await a.set_up(registry.session_port)
                    await b.connect_to_baseline(bare.port)
            rows.append(
                await compare(
                    f"{name}: frames",
                    Side(registry, partial(Publishers, ours)),
                    Side(bare, partial(Publishers, limit)),
                    options,
                    times=batch,
                )
            )
            if entries > 1:
                rows.append(rows[-1].times(entries, f"{name}: instances"))
            for publisher in (*ours, *limit):
                publisher.close()
    return Result(
        rows=rows,
        limit="a bare aiohttp server that reads and discards equivalent WebSocket frames",
        notes=[
            "both servers respond to the ping that ends each batch",
            (
                "for single frames, each of 500 connections sends a heartbeat and a ping in one "
                "packet and waits for the pong"
            ),
        ],
    )

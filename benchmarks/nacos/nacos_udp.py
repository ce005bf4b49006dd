"""The time from a registration until Nacos 1.x subscribers receive the UDP push.

Each subscriber has its own socket, looks up the service once, and acknowledges every datagram, as the Java
client does. Only one change is in flight at a time. The baseline is a process that just sends the same
datagram to each subscriber.
"""

import asyncio
import gzip
import json
import math
import socket
import sys
import time
from collections.abc import Sequence
from typing import Final

from benchmarks.clients.http_load import HttpLoad
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Process, Registry, free_port
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.nacos.nacos_http import poll, registration

SUBSCRIBERS: Final = 1000
INSTANCES: Final = 10
CHANGES: Final = 20
WARM_UP: Final = 3
SERVICE: Final = "orders"
TIMEOUT: Final = 60.0
TARGET: Final = 0.1
"""The target latency for the slowest subscriber, in seconds."""

_SETTINGS: Final = {"ROLLBOOK_UDP_RETRY": "10", "ROLLBOOK_UDP_TIME_TO_LIVE": "10m"}


class Subscriber(asyncio.DatagramProtocol):
    """A subscriber that acknowledges each datagram and records its arrival time."""

    def __init__(self, listeners: Listeners) -> None:
        self._listeners = listeners
        self._transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports implement the asyncio interface without inheriting from it.
        self._transport = transport  # type: ignore[assignment]
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 18)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        now = time.perf_counter()
        ack = self._listeners.record_datagram(data, now)
        if self._transport is not None:
            self._transport.sendto(ack, addr)

    @property
    def port(self) -> int:
        assert self._transport is not None
        return int(self._transport.get_extra_info("sockname")[1])

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


class Listeners:
    """Collects the arrival times of a change across all subscribers."""

    def __init__(self) -> None:
        self.all: list[Subscriber] = []
        self.last = b""
        self._ack = b""
        self._arrivals: list[float] = []
        self._done = asyncio.Event()

    async def open(self, count: int) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(count):
            _, one = await loop.create_datagram_endpoint(
                lambda: Subscriber(self), local_addr=("127.0.0.1", 0)
            )
            self.all.append(one)

    def record_datagram(self, data: bytes, now: float) -> bytes:
        """Record a datagram, and return its acknowledgement."""
        if data != self.last:  # every subscriber receives the same bytes, so parse them only once
            push = json.loads(gzip.decompress(data) if data[:2] == b"\x1f\x8b" else data)
            self.last = data
            self._ack = b'{"type": "push-ack", "lastRefTime": "%d", "data": ""}' % push["lastRefTime"]
        self._arrivals.append(now)
        if len(self._arrivals) == len(self.all):
            self._done.set()
        return self._ack

    async def change(self, began: float) -> list[float]:
        """Wait until every subscriber has received the change, and return the latencies in seconds.

        Raises:
            RuntimeError: A subscriber did not receive the change in time.
        """
        try:
            async with asyncio.timeout(TIMEOUT):
                await self._done.wait()
        except TimeoutError:
            raise RuntimeError(
                f"{len(self._arrivals)} of {len(self.all)} subscribers received the push"
            ) from None
        return [arrival - began for arrival in self._arrivals]

    def begin(self) -> float:
        """Reset the arrival times, and return the start time of the next change."""
        self._arrivals = []
        self._done.clear()
        return time.perf_counter()

    def close(self) -> None:
        for one in self.all:
            one.close()


async def run(options: Options) -> Result:
    rounds = [await _measure_registry() for _ in range(options.rounds)]
    limits = [await _measure_baseline(rounds[-1][1]) for _ in range(options.rounds)]
    rows = [
        _row("median", rounds, limits, 0.5),
        _row("99%", rounds, limits, 0.99),
        _row("last", rounds, limits, 1.0),
    ]
    return Result(
        rows=rows,
        limit="a process that sends the same datagram to each subscriber sequentially",
        notes=[
            f"{SUBSCRIBERS:,} subscribers in one process; each has a socket and acknowledges pushes",
            f"{CHANGES} sequential changes per round; each push is {len(rounds[-1][1])} bytes",
            f"the target is to reach all subscribers within {TARGET * 1000:g} ms",
        ],
    )


async def _measure_registry() -> tuple[list[list[float]], bytes]:
    listeners = Listeners()
    with Registry({**sample_instances.LONG_TIMEOUTS, **_SETTINGS}) as registry:
        await listeners.open(SUBSCRIBERS)
        try:
            ours = (registration(n, SERVICE) for n in range(INSTANCES))
            await HttpLoad(registry.port, ours).until(INSTANCES)
            polls = [poll(SERVICE).replace(b"udpPort=0", b"udpPort=%d" % s.port) for s in listeners.all]
            await HttpLoad(registry.port, iter(polls)).until(SUBSCRIBERS)
            reader, writer = await asyncio.open_connection("127.0.0.1", registry.port)
            took = []
            for number in range(CHANGES + WARM_UP):
                request = registration(number % INSTANCES, SERVICE).replace(
                    b"weight=1.0", b"weight=%d" % (number + 2)
                )
                began = listeners.begin()
                writer.write(request)
                await reader.readuntil(b"ok")
                took.append(await listeners.change(began))
            writer.close()
            return took[WARM_UP:], listeners.last
        finally:
            listeners.close()


async def _measure_baseline(data: bytes) -> list[list[float]]:
    listeners = Listeners()
    await listeners.open(SUBSCRIBERS)
    control, port = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), free_port()
    try:
        ports = ",".join(str(one.port) for one in listeners.all)
        command = (sys.executable, "-m", "benchmarks.nacos.nacos_udp", str(port), data.hex(), ports)
        with Process(*command, name="limit"):
            control.settimeout(0.05)
            while not _is_listening(control, port):
                pass
            took: list[list[float]] = []
            for _ in range(CHANGES + WARM_UP):
                began = listeners.begin()
                control.sendto(b"go", ("127.0.0.1", port))
                took.append(await listeners.change(began))
            return took[WARM_UP:]
    finally:
        control.close()
        listeners.close()


def _is_listening(control: socket.socket, port: int) -> bool:
    """Return whether the baseline process responds to a probe."""
    control.sendto(b"hi", ("127.0.0.1", port))
    try:
        return control.recv(2048) == b"hi"
    except OSError:
        time.sleep(0.05)
        return False


def _row(
    name: str, ours: Sequence[tuple[list[list[float]], bytes]], limits: Sequence[list[list[float]]], at: float
) -> Row:
    return Row(
        name=f"{SUBSCRIBERS:,} subscribers, {name}",
        unit="ms",
        ours=Spread(tuple(_median_delivery_ms(took, at) for took, _ in ours)),
        limit=Spread(tuple(_median_delivery_ms(took, at) for took in limits)),
    )


def _median_delivery_ms(took: list[list[float]], at: float) -> float:
    """Return the median time, in milliseconds, for a change to reach the fraction ``at`` of subscribers."""
    each = sorted(sorted(one)[math.ceil(at * len(one)) - 1] for one in took)
    return each[len(each) // 2] * 1000


def serve(port: int, data: bytes, ports: list[int]) -> None:
    """Run the baseline, which sends a datagram to every subscriber when asked."""
    # Send from a separate socket, so that acknowledgments do not mix with commands.
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as commands,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as out,
    ):
        commands.bind(("127.0.0.1", port))
        while True:
            command, sender = commands.recvfrom(2048)
            if command == b"go":
                for one in ports:
                    out.sendto(data, ("127.0.0.1", one))
            elif command == b"hi":
                commands.sendto(command, sender)


if __name__ == "__main__":
    serve(int(sys.argv[1]), bytes.fromhex(sys.argv[2]), [int(one) for one in sys.argv[3].split(",")])

"""Push latency and memory per connection for the Nacos gRPC API.

The publisher and the subscribers run in this process, each with its own HTTP/2 connection. Only one change is
in flight at a time, and subscribers acknowledge every push. The baseline broadcasts a payload of the same
size to the same number of streams and reads their acknowledgments.
"""

import asyncio
import functools
import json
import ssl
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from benchmarks.clients.grpc_client import GrpcClient
from benchmarks.harness import machine, sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Process, Registry, free_port
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.registry.push_latency import percentile
from rollbook_common.nacos import payload
from rollbook_common.nacos.payload import Payload

SERVICE: Final = "orders"
TIMEOUT: Final = 120.0
WARM_UP: Final = 5
SIZES: Final = ((1, 300), (100, 150), (1000, 30))
"""Pairs of the number of subscribers and the total number of changes per side."""

CONNECT_BATCH_SIZE: Final = 50

SERVICE_SIZE: Final = 10
"""The size of the service, which results in an instance list of about 4 KB."""

SETTLE_SECONDS: Final = 1.0
"""The delay before memory is measured."""


def encode_request(kind: str, **body: Any) -> bytes:
    return payload.encode_payload(Payload(kind, json.dumps(body).encode(), client_ip="127.0.0.1"))


_SETUP: Final = encode_request(
    "ConnectionSetupRequest",
    clientVersion="Nacos-Java-Client:v2.5.1",
    tenant="public",
    labels={"source": "sdk", "module": "naming"},
)
_SERVICE_FIELDS: Final = {"namespace": "public", "serviceName": SERVICE, "groupName": "DEFAULT_GROUP"}
_SUBSCRIBE: Final = encode_request("SubscribeServiceRequest", subscribe=True, clusters="", **_SERVICE_FIELDS)


def _instances(number: int) -> bytes:
    instances = [
        {
            "ip": sample_instances.address(n),
            "port": sample_instances.PORT,
            "metadata": {**sample_instances.METADATA, "change": str(number)},
        }
        for n in range(SERVICE_SIZE)
    ]
    return encode_request(
        "BatchInstanceRequest", type="batchRegisterInstance", instances=instances, **_SERVICE_FIELDS
    )


async def connect_client(
    port: int,
    *requests: bytes,
    on_message: Callable[[GrpcClient, bytes], object] | None = None,
    tls: ssl.SSLContext | None = None,
) -> GrpcClient:
    """Open a connection, send the setup message, and then send the given requests."""
    client = await GrpcClient.connect(port, tls)
    if on_message is not None:
        client.on_message = functools.partial(on_message, client)
    client.write(_SETUP)
    for data in requests:
        # Like the Nacos SDKs, retry until the server has processed the setup message.
        while b"unregistered" in await client.request(data):
            await asyncio.sleep(0.01)
    return client


class Push:
    """Measures the latency of changes from a publisher to its subscribers."""

    def __init__(self, port: int, *, ours: bool) -> None:
        self._port = port
        self._ours = ours
        self._subscribers: list[GrpcClient] = []
        self._arrivals: list[float] = []
        self._all = asyncio.Event()
        self._last = b""
        self._ack = bytes(80)
        self._publisher: GrpcClient

    async def connect(self, subscribers: int) -> None:
        """Open all connections, and subscribe."""
        async with asyncio.timeout(TIMEOUT):
            self._publisher = await connect_client(self._port, *([_instances(0)] if self._ours else []))
            requests = [_SUBSCRIBE] if self._ours else []
            for first in range(0, subscribers, CONNECT_BATCH_SIZE):
                count = min(CONNECT_BATCH_SIZE, subscribers - first)
                self._subscribers += await asyncio.gather(
                    *(
                        connect_client(self._port, *requests, on_message=self._receive_push)
                        for _ in range(count)
                    )
                )

    def _receive_push(self, client: GrpcClient, data: bytes) -> None:
        self._arrivals.append(time.perf_counter())
        if self._ours and data != self._last:
            # All subscribers get the same bytes, so they are parsed once.
            self._last = data
            request_id = json.loads(payload.decode_payload(data).body)["requestId"]
            self._ack = encode_request(
                "NotifySubscriberResponse",
                requestId=request_id,
                resultCode=200,
                errorCode=0,
                success=True,
            )
        if len(self._arrivals) == len(self._subscribers):
            self._all.set()
        client.write(self._ack)

    async def change(self, number: int) -> list[float]:
        """Make a change, and return each subscriber's latency in milliseconds."""
        self._arrivals = []
        self._all.clear()
        data = _instances(number) if self._ours else b"change"
        began = time.perf_counter()
        async with asyncio.timeout(TIMEOUT):
            await self._publisher.request(data)
            await self._all.wait()
        found = [(arrival - began) * 1000 for arrival in self._arrivals]
        # Let the server read the acknowledgments, so that it does not coalesce this change with the next.
        await asyncio.sleep(0.02 + len(self._subscribers) / 5000)
        return found

    def close(self) -> None:
        for client in (self._publisher, *self._subscribers):
            client.close()

    @property
    def size(self) -> int:
        """The size of a push in bytes."""
        return len(self._last)


class GrpcRegistry(Registry):
    def __init__(self, **environment: str) -> None:
        self.grpc_port = free_port()
        # Keep idle clients connected while the baseline is measured.
        settings = {"ROLLBOOK_GRPC_PORT": str(self.grpc_port), "ROLLBOOK_NACOS_DETECT_AFTER": "10m"}
        super().__init__({**sample_instances.LONG_TIMEOUTS, **settings, **environment})


class BaselineGrpcServer(Process):
    def __init__(self, size: int) -> None:
        super().__init__(
            sys.executable,
            "-m",
            "benchmarks.baselines.grpc_server",
            str(port := free_port()),
            str(size),
            name="bare_grpc",
        )
        self.grpc_port = port


async def _size() -> int:
    """Return the size of a push in bytes."""
    with GrpcRegistry() as registry:
        push = Push(registry.grpc_port, ours=True)
        await push.connect(1)
        await push.change(1)
        push.close()
        return push.size


async def _latencies(subscribers: int, changes: int, size: int, options: Options) -> list[Row]:
    with GrpcRegistry() as registry, BaselineGrpcServer(size) as bare:
        sides = (Push(registry.grpc_port, ours=True), Push(bare.grpc_port, ours=False))
        memory: list[float] = []
        for side, process in zip(sides, (registry, bare), strict=True):
            before = machine.resident_mib(process.pid)
            await side.connect(subscribers)
            await asyncio.sleep(SETTLE_SECONDS)
            memory.append((machine.resident_mib(process.pid) - before) * 1024 / subscribers)
        number = 0
        found = [(list[list[float]](), list[list[float]]()) for _ in sides]
        for _ in range(WARM_UP):
            number += 1
            for side in sides:
                await side.change(number)
        registry.reset_profile()
        bare.reset_profile()
        for _ in range(options.rounds):
            for side, (any_, slowest) in zip(sides, found, strict=True):
                any_.append([])
                slowest.append([])
                for n in range(max(1, changes // options.rounds)):
                    took = await side.change(number + n + 1)
                    any_[-1].extend(took)
                    slowest[-1].append(max(took))
            number += changes // options.rounds
        for side in sides:
            side.close()
    rows = [
        _row(f"{_pluralize(subscribers, 'subscriber')}, {what}: {name}", share, [f[n] for f in found])
        for n, what in enumerate(("any of them", "the last"))
        for name, share in (("p50", 0.5), ("p99", 0.99))
    ]
    rows.append(
        Row(
            name=f"{_pluralize(subscribers, 'connection')} with a subscription: each",
            unit="KiB",
            ours=Spread((memory[0],)),
            limit=Spread((memory[1],)),
        )
    )
    return rows


def _pluralize(count: int, what: str) -> str:
    return f"{count:,} {what}" + ("s" if count > 1 else "")


def _row(name: str, share: float, found: Sequence[Sequence[Sequence[float]]]) -> Row:
    ours, limit = (Spread(tuple(percentile(r, share) for r in side)) for side in found)
    return Row(name=name, unit="ms", ours=ours, limit=limit)


async def run(options: Options) -> Result:
    size = await _size()
    rows: list[Row] = []
    for subscribers, changes in SIZES:
        rows += await _latencies(subscribers, changes, size, options)
    return Result(
        rows=rows,
        limit="a bare grpc.aio server that broadcasts payloads of the same size and reads acknowledgments",
        notes=[
            f"each push is {size} bytes and contains {SERVICE_SIZE} instances",
            "results include significant client overhead, because one process reads all streams",
        ],
    )

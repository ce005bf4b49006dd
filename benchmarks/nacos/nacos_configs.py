"""The time from publishing a configuration until all Nacos gRPC listeners have its content.

Like the official clients, each listener acknowledges the push, reports the MD5 of its current content, and
fetches the new content. A change therefore takes three round trips after the publish. The baseline makes the
same number of round trips with payloads of the same size.
"""

import asyncio
import json
import time
from typing import Final

from benchmarks.clients.grpc_client import GrpcClient
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.nacos.nacos_grpc import (
    CONNECT_BATCH_SIZE,
    TIMEOUT,
    BaselineGrpcServer,
    GrpcRegistry,
    connect_client,
    encode_request,
)
from benchmarks.registry.configs import TEXT_BYTES, make_text
from benchmarks.registry.push_latency import percentile
from rollbook.model.configs import compute_md5
from rollbook_common.nacos import payload

SIZES: Final = ((1, 300), (100, 30))
"""Pairs of the number of listeners and the total number of changes per side."""

WARM_UP: Final = 10

_CONFIG: Final = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "tenant": ""}


class Listener:
    """A connection that listens for changes to a configuration."""

    def __init__(self) -> None:
        self.client: GrpcClient
        self._md5 = ""

    async def begin(self, port: int) -> None:
        self.client = await connect_client(port, self._listen_request())

    def _listen_request(self) -> bytes:
        contexts = [_CONFIG | {"md5": self._md5}]
        return encode_request("ConfigBatchListenRequest", listen=True, configListenContexts=contexts)

    async def follow_change(self, number: int) -> float:
        """Wait for a change, and return the time at which the new content arrived."""
        push = json.loads(payload.decode_payload(await self.client.read()).body)
        self.client.write(
            encode_request("ConfigChangeNotifyResponse", requestId=push["requestId"], resultCode=200)
        )
        await self.client.request(self._listen_request())
        answer = await self.client.request(encode_request("ConfigQueryRequest", **_CONFIG))
        arrived = time.perf_counter()
        text = json.loads(payload.decode_payload(answer).body)["content"].encode()
        if text != make_text(number):
            raise RuntimeError(f"expected text {number}, got {text[:20]!r}")
        self._md5 = compute_md5(text)
        await self.client.request(self._listen_request())
        return arrived


class BaselineListener(Listener):
    """A listener that makes the same round trips to the baseline server."""

    async def begin(self, port: int) -> None:
        self.client = await connect_client(port)

    async def follow_change(self, number: int) -> float:
        del number
        await self.client.read()
        self.client.write(bytes(80))
        await self.client.request(b"read")
        await self.client.request(b"read")
        arrived = time.perf_counter()
        await self.client.request(b"read")
        return arrived


class _Side:
    def __init__(self, port: int, listener: type[Listener]) -> None:
        self._port = port
        self._kind = listener
        self._publisher: GrpcClient
        self._listeners: list[Listener] = []
        self.latencies: list[list[float]] = []

    async def connect(self, count: int) -> None:
        self._publisher = await connect_client(self._port)
        for first in range(0, count, CONNECT_BATCH_SIZE):
            some = [self._kind() for _ in range(min(CONNECT_BATCH_SIZE, count - first))]
            await asyncio.gather(*(listener.begin(self._port) for listener in some))
            self._listeners += some

    async def change(self, number: int) -> list[float]:
        """Publish new content, and return each listener's latency in milliseconds."""
        data = b"change"
        if self._kind is Listener:
            text = make_text(number).decode()
            data = encode_request("ConfigPublishRequest", content=text, **_CONFIG)
        began = time.perf_counter()
        async with asyncio.timeout(TIMEOUT):
            following = [asyncio.create_task(one.follow_change(number)) for one in self._listeners]
            await self._publisher.request(data)
            return [(arrived - began) * 1000 for arrived in await asyncio.gather(*following)]

    def close(self) -> None:
        for client in (self._publisher, *(listener.client for listener in self._listeners)):
            client.close()


async def _measure(listeners: int, changes: int, options: Options) -> list[Row]:
    with GrpcRegistry() as registry, BaselineGrpcServer(TEXT_BYTES) as bare:
        sides = (_Side(registry.grpc_port, Listener), _Side(bare.grpc_port, BaselineListener))
        for side in sides:
            await side.connect(listeners)
        number = 0
        for _ in range(WARM_UP):
            number += 1
            for side in sides:
                await side.change(number)
        registry.reset_profile()
        for _ in range(options.rounds):
            for side in sides:
                side.latencies.append([])
                for n in range(max(1, changes // options.rounds)):
                    side.latencies[-1] += await side.change(number + n + 1)
            number += max(1, changes // options.rounds)
        for side in sides:
            side.close()
    ours, limit = sides
    return [
        Row(
            name=f"{listeners:,} listener{'s' if listeners > 1 else ''}: {name}",
            unit="ms",
            ours=_spread(ours, share),
            limit=_spread(limit, share),
        )
        for name, share in (("p50", 0.5), ("p99", 0.99))
    ]


def _spread(side: _Side, share: float) -> Spread:
    return Spread(tuple(percentile(each, share) for each in side.latencies))


async def run(options: Options) -> Result:
    rows: list[Row] = []
    for listeners, changes in SIZES:
        rows += await _measure(listeners, changes, options)
    return Result(
        rows=rows,
        limit="a bare grpc.aio server with the same round trips and payload sizes, but no storage",
        notes=[
            f"each configuration is {TEXT_BYTES:,} bytes and is flushed to disk before delivery",
            "results include significant client overhead, because one process sends all requests",
        ],
    )

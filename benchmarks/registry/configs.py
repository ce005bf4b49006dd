"""Read and publish throughput, push latency, and memory usage for configurations.

Each configuration is 5 KB. A publish is a ``PUT`` request whose content is flushed to disk before any client
receives it.
"""

import asyncio
import dataclasses
import itertools
import json
import sqlite3
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, Final, Self, cast

import aiohttp
import msgspec

from benchmarks.clients.grpc_client import GrpcClient
from benchmarks.clients.http_load import HttpLoad, get, request
from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import machine
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import BaselineServer, Registry, free_port
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.harness.sample_instances import LONG_TIMEOUTS
from benchmarks.nacos.nacos_grpc import connect_client, encode_request
from benchmarks.registry.push_latency import BaselinePush, Push, measure, percentile
from rollbook import protocol
from rollbook.model.configs import compute_md5
from rollbook_common.nacos.payload import decode_payload
from rollbook_common.program.system_resources import raise_descriptor_limit

NAME: Final = "app.yaml"
TEXT_BYTES: Final = 5000
CONFIGS: Final = 10_000
LISTENERS: Final = 10_000
PUBLISHERS: Final = 100
CONNECTING: Final = 50
CHANGES: Final = 200
"""The number of changes for each Nacos listener."""

PAUSE: Final = 0.005
"""Seconds for listeners to resubscribe between changes. A longer pause would add CPU wakeup latency."""

TIMEOUT: Final = 30.0
SETTLE_SECONDS: Final = 1.0
"""The delay before memory is measured."""

SUBSCRIBERS: Final = ((1, 400), (1000, 60))
"""Pairs of the number of sessions and the total number of changes per side."""

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


def make_text(number: int) -> bytes:
    """Return configuration content whose first line depends on ``number``."""
    text = f"change: {number}\n" + "".join(f"key-{n}: value of this key\n" for n in range(200))
    return text[:TEXT_BYTES].encode()


def publish_request(name: str, number: int) -> bytes:
    return request("PUT", f"/configs/{name}", make_text(number)).replace(b"application/json", b"text/plain")


async def publish_all(port: int, count: int) -> None:
    """Publish configurations named ``0.yaml`` and so on."""
    requests = (publish_request(f"{n}.yaml", n) for n in range(count))
    await HttpLoad(port, requests, 201, connections=PUBLISHERS).until(count)


class _Publisher(asyncio.Protocol):
    """An HTTP connection that sends requests without waiting, and records only error responses."""

    failure = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.WriteTransport", transport)

    def data_received(self, data: bytes) -> None:
        if not data.startswith((b"HTTP/1.1 200", b"HTTP/1.1 201")):
            self.failure = data[:500].decode(errors="replace")

    def write(self, data: bytes) -> None:
        self._transport.write(data)

    def close(self) -> None:
        self._transport.abort()


class ConfigPush(Push):
    """Publishes a configuration over HTTP and subscribes to it over sessions."""

    def __init__(self, http_port: int) -> None:
        super().__init__()
        self._http_port = http_port

    async def open_publisher(self, port: int) -> WebSocket:
        del port
        loop = asyncio.get_running_loop()
        _, publisher = await loop.create_connection(_Publisher, "127.0.0.1", self._http_port)
        return cast("WebSocket", publisher)

    async def prepare_publisher(self) -> None:
        """HTTP publishers do not need a lease."""

    def subscription(self) -> bytes:
        return masked(_encode(protocol.SubscribeConfig(id=1, data_id=NAME)))

    def first_ack(self, payload: bytes) -> bytes:
        return masked(_encode(_acknowledge(payload)))

    def registration(self, number: int) -> bytes:
        return publish_request(NAME, number)

    def ack(self, payload: bytes, number: int) -> bytes:
        answer = _codec.decode_registry_frame(payload)
        if not isinstance(answer, protocol.Config) or (answer.text or "").encode() != make_text(number):
            raise RuntimeError(f"expected text {number}, got {answer}")
        return _encode(_acknowledge(payload))


class BaselineDurablePush(BaselinePush):
    """The baseline, which commits the content to SQLite and then broadcasts it from a minimal server."""

    def __init__(self, path: Path) -> None:
        super().__init__(**_sizes())
        self._database = sqlite3.connect(path, isolation_level=None)
        self._database.execute("PRAGMA journal_mode = WAL")
        self._database.execute("PRAGMA synchronous = FULL")
        self._database.execute("CREATE TABLE texts (name TEXT PRIMARY KEY, text BLOB)")

    async def change(self, number: int) -> list[float]:
        text = make_text(number)
        began = time.perf_counter()
        self._database.execute("REPLACE INTO texts VALUES (?, ?)", (NAME, text))
        committed = time.perf_counter() - began
        return [committed + seconds for seconds in await super().change(number)]

    def close(self) -> None:
        self._database.close()
        super().close()


def _acknowledge(payload: bytes) -> protocol.AckConfig:
    answer = _codec.decode_registry_frame(payload)
    if not isinstance(answer, protocol.Config):
        raise TypeError(f"expected a configuration, got {answer}")
    return protocol.AckConfig(data_id=answer.data_id, md5=answer.md5)


def _sizes() -> dict[str, int]:
    """Return the approximate sizes of the messages for one change."""
    text = make_text(1)
    config = protocol.Config(
        data_id=NAME, version=1, md5=compute_md5(text), text=text.decode(), format="yaml", at=time.time()
    )
    return {
        "register": len(publish_request(NAME, 1)),
        "delta": len(_encode(config)),
        "ack": len(_encode(protocol.AckConfig(data_id=NAME, md5=config.md5))),
    }


async def _read_and_write_rows(options: Options) -> list[Row]:
    with Registry(LONG_TIMEOUTS) as registry:
        await publish_all(registry.port, 100)
        text = get(registry.port, "/configs/1.yaml")
        reads = itertools.cycle([request("GET", f"/configs/{n}.yaml") for n in range(100)])
        writes = _endless_publishes()
        with BaselineServer(list=len(text), register=400) as bare:
            bare_reads = itertools.cycle([request("GET", "/services/1.yaml")])
            bare_writes = itertools.cycle([request("POST", "/services/1/instances", make_text(1))])
            return [
                await compare(
                    "reads",
                    Side(registry, lambda: HttpLoad(registry.port, reads)),
                    Side(bare, lambda: HttpLoad(bare.port, bare_reads)),
                    options,
                ),
                await compare(
                    f"publishes, {PUBLISHERS} at a time",
                    Side(registry, lambda: HttpLoad(registry.port, writes, connections=PUBLISHERS)),
                    Side(bare, lambda: HttpLoad(bare.port, bare_writes, 201, connections=PUBLISHERS)),
                    options,
                ),
            ]


def _endless_publishes() -> Iterator[bytes]:
    """Return requests that update the first 100 configurations in a cycle."""
    return (publish_request(f"{n % 100}.yaml", n) for n in itertools.count(1000))


async def _session_rows(options: Options) -> list[Row]:
    rows = []
    for subscribers, changes in SUBSCRIBERS:
        with (
            Registry(LONG_TIMEOUTS) as registry,
            BaselineServer() as bare,
            tempfile.TemporaryDirectory() as directory,
        ):
            ours, limit = ConfigPush(registry.port), BaselineDurablePush(Path(directory) / "texts.db")
            await ours.connect(registry.session_port, subscribers)
            await limit.connect(bare.port, subscribers)
            registry.reset_profile()
            rows += await measure(ours, limit, subscribers, changes, options)
            ours.close()
            limit.close()
    return [dataclasses.replace(row, name=f"publish → sessions: {row.name}") for row in rows]


async def _listener_rows(options: Options) -> list[Row]:
    """Measure a Nacos long-polling listener and a gRPC listener, including their fetch of the content."""
    grpc_port = free_port()
    with Registry({**LONG_TIMEOUTS, "ROLLBOOK_GRPC_PORT": str(grpc_port)}) as registry:
        publisher = await _NumberedPublisher.open(registry.port)
        rows = []
        async with aiohttp.ClientSession(f"http://127.0.0.1:{registry.port}") as http:
            rows.append(
                await _listener_row("long poll", publisher, lambda number: _poll(http, number), options)
            )
        stream = await connect_client(grpc_port, _listen_request(make_text(publisher.number)))
        rows.append(
            await _listener_row("gRPC", publisher, lambda number: _await_push(stream, number), options)
        )
        stream.close()
        publisher.close()
    return rows


async def _listener_row(
    name: str,
    publisher: _NumberedPublisher,
    listen: Callable[[int], Coroutine[None, None, float]],
    options: Options,
) -> Row:
    """Measure a single listener, because several would compete for this process's CPU."""
    answered: list[list[float]] = [[] for _ in range(options.rounds)]
    arrived: list[list[float]] = [[] for _ in range(options.rounds)]
    for answers, arrivals in zip(answered, arrived, strict=True):
        for _ in range(CHANGES // options.rounds):
            listener = asyncio.create_task(listen(publisher.number + 1))
            await asyncio.sleep(PAUSE)
            began = time.perf_counter()
            await publisher.publish()
            answers.append((time.perf_counter() - began) * 1000)
            async with asyncio.timeout(TIMEOUT):
                arrivals.append((await listener - began) * 1000)
    return Row(
        name=f"publish → a listener by {name} has the text: p50",
        unit="ms",
        ours=Spread(tuple(percentile(times, 0.5) for times in arrived)),
        limit=Spread(tuple(percentile(times, 0.5) for times in answered)),
    )


class _NumberedPublisher:
    """A lightweight client that publishes consecutively numbered versions, one at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.number = -1

    @classmethod
    async def open(cls, port: int) -> Self:
        publisher = cls(*await asyncio.open_connection("127.0.0.1", port))
        await publisher.publish()
        return publisher

    async def publish(self) -> None:
        self.number += 1
        self._writer.write(publish_request(NAME, self.number))
        head = await self._reader.readuntil(b"\r\n\r\n")
        if not head.startswith((b"HTTP/1.1 200", b"HTTP/1.1 201")):
            raise RuntimeError(f"not published: {head!r}")
        await self._reader.readexactly(int(head.lower().split(b"content-length: ")[1].split(b"\r")[0]))

    def close(self) -> None:
        self._writer.close()


async def _poll(http: aiohttp.ClientSession, number: int) -> float:
    md5 = compute_md5(make_text(number - 1))
    listening = {"Listening-Configs": f"{NAME}\x02DEFAULT_GROUP\x02{md5}\x01"}
    async with http.post(
        "/nacos/v1/cs/configs/listener", data=listening, headers={"Long-Pulling-Timeout": "30000"}
    ) as response:
        if NAME not in await response.text():
            raise RuntimeError("the long poll ended without a change")
    parameters = {"dataId": NAME, "group": "DEFAULT_GROUP"}
    async with http.get("/nacos/v1/cs/configs", params=parameters) as response:
        if await response.read() != make_text(number):
            raise RuntimeError("the long-polling client fetched unexpected content")
    return time.perf_counter()


def _listen_request(text: bytes) -> bytes:
    listened = {"dataId": NAME, "group": "DEFAULT_GROUP", "tenant": "", "md5": compute_md5(text)}
    return encode_request("ConfigBatchListenRequest", listen=True, configListenContexts=[listened])


async def _await_push(stream: GrpcClient, number: int) -> float:
    while decode_payload(await stream.read()).type != "ConfigChangeNotifyRequest":
        pass
    query = encode_request("ConfigQueryRequest", dataId=NAME, group="DEFAULT_GROUP", tenant="")
    answer = json.loads(decode_payload(await stream.request(query)).body)
    arrived = time.perf_counter()
    if answer["content"].encode() != make_text(number):
        raise RuntimeError("the gRPC client fetched unexpected content")
    await stream.request(_listen_request(make_text(number)))
    return arrived


async def _memory_rows() -> list[Row]:
    """Measure memory with many configurations, and again with one subscribed session per configuration."""
    listeners = min(LISTENERS, raise_descriptor_limit(LISTENERS))
    with Registry({**LONG_TIMEOUTS, "ROLLBOOK_MAX_SESSIONS": str(LISTENERS + 100)}) as registry:
        idle = machine.resident_mib(registry.pid)
        await publish_all(registry.port, CONFIGS)
        await asyncio.sleep(SETTLE_SECONDS)
        full = machine.resident_mib(registry.pid)
        sockets: list[WebSocket] = []
        for first in range(0, listeners, CONNECTING):
            numbers = range(first, min(first + CONNECTING, listeners))
            sockets += await asyncio.gather(*(_listen(registry.session_port, n) for n in numbers))
        await asyncio.sleep(SETTLE_SECONDS)
        listening = machine.resident_mib(registry.pid)
        for socket in sockets:
            socket.close()
    with BaselineServer() as bare:
        before = machine.resident_mib(bare.pid)
        sockets = []
        for first in range(0, listeners, CONNECTING):
            count = min(CONNECTING, listeners - first)
            sockets += await asyncio.gather(*(connect(bare.port, _ignore) for _ in range(count)))
        await asyncio.sleep(SETTLE_SECONDS)
        bare_listening = machine.resident_mib(bare.pid) - before
        for socket in sockets:
            socket.close()
    texts = CONFIGS * TEXT_BYTES / 2**20
    return [
        Row(
            name=f"memory of {CONFIGS:,} configurations",
            unit="MiB",
            ours=Spread((full - idle,)),
            limit=Spread((texts,)),
        ),
        Row(
            name=f"memory of {listeners:,} sessions that listen",
            unit="MiB",
            ours=Spread((listening - full,)),
            limit=Spread((bare_listening,)),
        ),
    ]


def _ignore(*_: Any) -> None:
    pass


async def _listen(port: int, number: int) -> WebSocket:
    answered = asyncio.Event()

    def on_message(socket: WebSocket, payload: bytes) -> None:
        socket.write(masked(_encode(_acknowledge(payload))))
        answered.set()

    socket = await connect(port, on_message)
    socket.write(masked(_encode(protocol.SubscribeConfig(id=1, data_id=f"{number}.yaml"))))
    await answered.wait()
    return socket


async def run(options: Options) -> Result:
    rows = await _read_and_write_rows(options)
    rows += await _session_rows(options)
    rows += await _listener_rows(options)
    rows += await _memory_rows()
    return Result(
        rows=rows,
        limit=(
            "a bare aiohttp server with the same payload sizes and no storage; for sessions, "
            "a broadcast after a SQLite commit; for Nacos listeners, the publish response "
            "time; for memory, the raw content and bare WebSockets"
        ),
        notes=[
            f"each configuration is {TEXT_BYTES:,} bytes; a publish changes one line and is flushed to disk"
        ],
    )

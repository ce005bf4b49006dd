"""The longest lookup while a registry is filled to its default limits, used, and emptied again.

One client looks up a small service every 5 ms throughout. The baseline is a bare server that the same client
calls in the same way at the same time, which shows the pauses that the machine itself causes.
"""

import asyncio
import contextlib
import dataclasses
import gc
import http.client
import re
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Final

import msgspec

from benchmarks.clients import web_socket
from benchmarks.clients.http_load import HttpLoad, get
from benchmarks.harness import machine
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer
from benchmarks.harness.report import Result, Row, once
from benchmarks.nacos.nacos_grpc import TIMEOUT, GrpcRegistry, connect_client, encode_request
from benchmarks.peers.requests import make_nacos_requests
from rollbook import protocol

INSTANCES: Final = 190_000
PER_SERVICE: Final = 4
LARGE_SERVICE: Final = 20_000
"""The number of instances in the large service."""

LOOKUP_INTERVAL: Final = 0.005
COLLECT_INTERVAL: Final = 10
"""The hourly garbage collection runs this often instead, in seconds, so that it overlaps with all phases."""

QUIET_SECONDS: Final = 90.0
"""Long enough for the registry to remove the empty services and return their memory."""

BATCH_SIZE: Final = 10_000
_REQUESTS: Final = make_nacos_requests()


class Lookups:
    """Looks up a service from a thread, so that the load generator's event loop does not delay it."""

    def __init__(self, port: int) -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
        self._longest = 0.0
        self._lock = threading.Lock()

    def look_up_until(self, stop: threading.Event) -> None:
        with contextlib.closing(self._connection) as connection:
            while not stop.wait(LOOKUP_INTERVAL):
                with self._lock:
                    began = time.perf_counter()
                    connection.request("GET", "/nacos/v1/ns/instance/list?serviceName=watched")
                    response = connection.getresponse()
                    body = response.read()
                    self._longest = max(self._longest, time.perf_counter() - began)
                if response.status != http.HTTPStatus.OK:
                    raise RuntimeError(f"a lookup failed with status {response.status}: {body!r}")

    def take_longest_ms(self) -> float:
        """Wait for the lookup in flight, and return the longest duration since the previous call."""
        with self._lock:
            longest, self._longest = self._longest, 0.0
        return longest * 1000


@contextlib.asynccontextmanager
async def look_up(port: int) -> AsyncIterator[Lookups]:
    lookups, stop = Lookups(port), threading.Event()
    thread = asyncio.create_task(asyncio.to_thread(lookups.look_up_until, stop))
    try:
        yield lookups
    finally:
        stop.set()
        await thread


async def _send(port: int, make: Callable[..., bytes], count: int, service: str = "") -> None:
    for first in range(0, count, BATCH_SIZE):
        numbers = range(first, min(first + BATCH_SIZE, count))
        requests = (make(n, service or f"orders-{n // PER_SERVICE:07}") for n in numbers)
        await HttpLoad(port, requests).until(len(numbers))


async def _fetch(port: int, *paths: str) -> None:
    for path in paths:
        await asyncio.to_thread(get, port, path)


async def _await_full_collection(port: int) -> None:
    async def count_collections() -> bytes:
        metrics = await asyncio.to_thread(get, port, "/metrics")
        return b"".join(re.findall(rb'collector_pause_seconds_count\{generation="2"\} \S+', metrics))

    before = await count_collections()
    async with asyncio.timeout(TIMEOUT):
        while await count_collections() == before:
            await asyncio.sleep(1)


async def _subscribe_in_session(port: int) -> None:
    received = asyncio.Event()

    def receive(_: web_socket.WebSocket, data: bytes) -> None:
        if b"snapshot" in data[:20]:
            received.set()

    socket = await web_socket.connect(port, receive)
    with contextlib.closing(socket):
        socket.write(web_socket.masked(msgspec.msgpack.encode(protocol.Subscribe(id=1, service="large"))))
        await asyncio.wait_for(received.wait(), TIMEOUT)


async def _subscribe_over_grpc(registry: GrpcRegistry) -> None:
    """Subscribe like a Nacos 2.x client, and wait for the push that follows a change."""
    received = asyncio.Event()
    service = {"namespace": "public", "serviceName": "large", "groupName": "DEFAULT_GROUP"}
    subscribe = encode_request("SubscribeServiceRequest", subscribe=True, clusters="", **service)
    client = await connect_client(registry.grpc_port, subscribe, on_message=lambda *_: received.set())
    with contextlib.closing(client):
        await HttpLoad(registry.port, iter([_REQUESTS.deregister(0, "large")])).until(1)
        await asyncio.wait_for(received.wait(), TIMEOUT)


def _list_phases(registry: GrpcRegistry) -> Iterator[tuple[str, Awaitable[object]]]:
    port = registry.port
    yield "registration", _send(port, _REQUESTS.register, INSTANCES)
    yield "metrics", _fetch(port, "/metrics")
    yield "console", _fetch(port, "/console", "/console/services")
    yield "full garbage collection", _await_full_collection(port)
    yield "deregistration", _send(port, _REQUESTS.deregister, INSTANCES)
    yield "waiting afterward", asyncio.sleep(QUIET_SECONDS)
    yield "large service, registration", _send(port, _REQUESTS.register, LARGE_SERVICE, "large")
    yield "large service, session subscribes", _subscribe_in_session(registry.session_port)
    yield "large service, Nacos client subscribes", _subscribe_over_grpc(registry)


async def run(_: Options) -> Result:
    rows: list[Row] = []
    memory: list[Row] = []
    gc.disable()  # A collection in this process would look like a pause of the registry.
    with (
        GrpcRegistry(ROLLBOOK_COLLECT_INTERVAL=f"{COLLECT_INTERVAL}s") as registry,
        BaselineServer(nacos=500) as bare,
    ):
        await _send(registry.port, _REQUESTS.register, 1, "watched")
        async with look_up(registry.port) as ours, look_up(bare.port) as baseline:
            for phase, work in _list_phases(registry):
                await work
                await asyncio.sleep(1)  # The registry finishes some work after it has responded.
                rows.append(once(phase, "ms", ours.take_longest_ms(), baseline.take_longest_ms()))
                if phase in {"registration", "waiting afterward"}:
                    memory.append(once(f"memory after {phase}", "MiB", machine.resident_mib(registry.pid)))
    gc.enable()
    longest = max(rows, key=lambda row: row.ours.median)
    return Result(
        rows=[dataclasses.replace(longest, name="all phases"), *rows, *memory],
        limit="the longest request to a bare aiohttp server on the same core during the same phase",
        notes=[
            f"{INSTANCES:,} instances in {INSTANCES // PER_SERVICE:,} services of Nacos 1.x clients",
            f"the large service has {LARGE_SERVICE:,} instances",
        ],
    )

"""Clients that fill a registry to its limits, and check that it rejects the next item for each limit."""

import asyncio
import base64
import contextlib
import json
import random
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import aiohttp
import msgspec

from benchmarks.capacity.processes import TIMEOUT, ChartRegistry
from benchmarks.clients import web_socket
from benchmarks.clients.http_load import request
from benchmarks.harness import sample_instances
from benchmarks.nacos.nacos_grpc import connect_client, encode_request
from rollbook import Entry, protocol
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_registry.configs.core.size_accounting import RECORD_BYTES
from rollbook_registry.naming.model.metadata_size import metadata_size

CONCURRENCY: Final = 50
SUBSCRIPTIONS: Final = 3
SPARE_DESCRIPTORS: Final = 200

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


def make_text(seed: object, size: int) -> str:
    """Return ASCII text that is different for each seed and compresses poorly."""
    return base64.b64encode(random.Random(str(seed)).randbytes(size * 3 // 4 + 3)).decode()[:size]


async def call(port: int, method: str, path: str, body: Any = None, *, check: bool = True) -> str:
    """Send a request on a new connection, and return the response body."""
    async with aiohttp.request(
        method, f"http://127.0.0.1:{port}{path}", json=body, timeout=aiohttp.ClientTimeout(total=TIMEOUT)
    ) as response:
        text = await response.text()
    if check and not response.ok:
        raise RuntimeError(f"{method} {path} returned {response.status}: {text}")
    return text


async def expect_rejection(flag: str, port: int, method: str, path: str, body: Any = None) -> None:
    async with asyncio.timeout(TIMEOUT):
        # With etcd, a registry can become ready before it has loaded all configurations.
        while "store_unavailable" in (text := await call(port, method, path, body, check=False)):
            await asyncio.sleep(1)
    if f"({flag}" not in text:
        raise RuntimeError(f"{method} {path} was not rejected because of {flag}: {text[:500]}")


async def read_metric(port: int, name: str) -> float:
    """Return the sum of a metric's samples."""
    samples = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", await call(port, "GET", "/metrics"), re.MULTILINE)
    return sum(map(float, samples))


async def wait_until(condition: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not await condition():
            await asyncio.sleep(0.2)


async def _connect_patiently[T](connect: Callable[[], Awaitable[T]]) -> T:
    """Retry as real clients do, because a busy registry closes the connections that have waited too long."""
    while True:
        try:
            return await connect()
        except ConnectionError:
            await asyncio.sleep(0.2)


async def run_for_each(
    action: Callable[[int], Awaitable[object]], numbers: Iterable[int], concurrency: int = CONCURRENCY
) -> None:
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await action(number)

    async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as workers:
        for _ in range(concurrency):
            workers.create_task(work())


async def publish_configs(port: int, prefix: str, count: int, size: int, *, version: int = 1) -> None:
    """Publish the configurations PREFIX-0, PREFIX-1, and so on, in batches of at most 1 MiB."""
    batch = max(1, min(40, 2**20 // size))

    async def publish(first: int) -> None:
        names = [f"{prefix}-{number}" for number in range(first, min(count, first + batch))]
        configs = [{"data_id": name, "text": make_text((name, version), size)} for name in names]
        await call(port, "POST", "/configs", {"configs": configs})

    await run_for_each(publish, range(0, count, batch), concurrency=2)


class Session:
    def __init__(self) -> None:
        self.socket: web_socket.WebSocket
        self._frames: asyncio.Queue[protocol.RegistryFrame] = asyncio.Queue()

    def receive(self, _: web_socket.WebSocket, payload: bytes) -> None:
        frame = _codec.decode_registry_frame(payload)
        if isinstance(frame, protocol.Snapshot | protocol.Delta):
            self.send(protocol.Ack(service=frame.service, revision=frame.revision))
        if not isinstance(frame, protocol.Settled | protocol.Delta | protocol.Gone):
            self._frames.put_nowait(frame)

    async def ask(self, frame: protocol.ClientFrame) -> protocol.RegistryFrame:
        self.send(frame)
        response = await self._frames.get()
        if isinstance(response, protocol.Refused):
            raise RuntimeError(f"the registry rejected a request: {response.problem}")  # noqa: TRY004
        return response

    def send(self, frame: protocol.ClientFrame) -> None:
        self.socket.write(web_socket.masked(_encode(frame)))


class Clients:
    """All clients of one registry.

    Attributes:
        grpc_connections: The number of gRPC connections, which is below the limit if the system does not
            allow a process to open enough files.
    """

    def __init__(self, registry: ChartRegistry) -> None:
        self._registry = registry
        self._limits = limits = registry.limits
        self._connections = contextlib.ExitStack()
        self._sessions: dict[int, Session] = {}
        others = limits["max-connections"] + SPARE_DESCRIPTORS
        self.grpc_connections = raise_descriptor_limit(others + limits["max-nacos-connections"]) - others
        self._config_size = limits["max-config-bytes"] // limits["max-configs"] - RECORD_BYTES

    @property
    def content_bytes(self) -> int:
        return self._config_size * self._limits["max-configs"]

    def disconnect(self) -> None:
        self._connections.close()
        self._sessions.clear()

    async def publish_configs(self) -> None:
        await publish_configs(self._registry.port, "config", self._limits["max-configs"], self._config_size)

    async def check_config_limits(self) -> None:
        port = self._registry.port
        larger = "x" * (self._config_size + self._limits["max-configs"])
        for flag, data_id, text in (
            ("--max-configs", "extra", "x"),
            ("--max-config-bytes", "config-0", larger),
        ):
            await expect_rejection(
                flag, port, "POST", "/configs", {"configs": [{"data_id": data_id, "text": text}]}
            )

    async def connect(self, *, restarted: bool = False) -> None:
        """Reach the limits for instances, services, metadata, sessions, and connections."""
        sessions = self._limits["max-sessions"]
        await run_for_each(self._open_session, range(sessions - 1))
        if not restarted:
            # The registry checks the number of instances first, so this needs room for another instance.
            await self._expect_no_registration("--max-services", "extra", {})
        await self._open_session(sessions - 1)
        await self._expect_no_registration("--max-instances", self._service(0), {})
        await self._expect_no_registration("--max-metadata-bytes", self._service(0), {"a": "b"})
        await expect_rejection("--max-sessions", self._registry.session_port, "GET", "/session")
        await run_for_each(self._subscribe, range(sessions))
        await run_for_each(self._open_grpc_connection, range(self.grpc_connections))
        await self._check_grpc_connections()
        await run_for_each(self._open_http_connection, range(self._limits["max-connections"] - sessions))
        await expect_rejection("--max-connections", self._registry.port, "GET", "/services")

    def _service(self, number: int) -> str:
        return f"orders-{number % self._limits['max-services']}"

    def _make_entry(self, number: int) -> Entry:
        """Return an instance whose metadata is an equal share of the limit, to the byte."""
        share, remainder = divmod(self._limits["max-metadata-bytes"], self._limits["max-instances"])
        # One long value makes larger snapshots than many short values that count the same.
        metadata = {"notes": ""}
        metadata["notes"] = make_text(number, share + (number < remainder) - metadata_size(metadata))
        return msgspec.structs.replace(
            sample_instances.entry(number, self._service(number)), metadata=metadata
        )

    async def _expect_no_registration(self, flag: str, service: str, metadata: dict[str, str]) -> None:
        body = {"ip": "10.255.0.1", "port": sample_instances.PORT, "metadata": metadata}
        await expect_rejection(flag, self._registry.port, "POST", f"/services/{service}/instances", body)

    async def _open_session(self, number: int) -> None:
        session = self._sessions[number] = Session()
        session.socket = await _connect_patiently(
            lambda: web_socket.connect(self._registry.session_port, session.receive)
        )
        self._connections.callback(session.socket.close)
        await session.ask(protocol.Attach(lease=f"capacity-{number}"))
        instances, sessions = self._limits["max-instances"], self._limits["max-sessions"]
        own = range(number * instances // sessions, (number + 1) * instances // sessions)
        await session.ask(protocol.Register(id=1, entries=[self._make_entry(n) for n in own]))

    async def _subscribe(self, number: int) -> None:
        for n in range(SUBSCRIPTIONS):
            service = self._service(number * SUBSCRIPTIONS + n)
            await self._sessions[number].ask(protocol.Subscribe(id=2 + n, service=service))

    async def _open_grpc_connection(self, number: int) -> None:
        subscribe = encode_request(
            "SubscribeServiceRequest",
            subscribe=True,
            namespace="public",
            groupName="DEFAULT_GROUP",
            serviceName=self._service(-number),
        )
        client = await _connect_patiently(
            lambda: connect_client(self._registry.grpc_port, subscribe, on_message=lambda *_: None)
        )
        self._connections.callback(client.close)

    async def _check_grpc_connections(self) -> None:
        port = self._registry.port
        if (count := await read_metric(port, "rollbook_nacos_connections")) != self.grpc_connections:
            raise RuntimeError(f"only {count:g} of {self.grpc_connections} gRPC connections are open")
        if self.grpc_connections == self._limits["max-nacos-connections"]:
            refused = await read_metric(port, "rollbook_connections_refused_total")
            _, writer = await asyncio.open_connection("127.0.0.1", self._registry.grpc_port)

            async def is_refused() -> bool:
                return await read_metric(port, "rollbook_connections_refused_total") > refused

            with contextlib.closing(writer):
                await wait_until(is_refused)

    async def _open_http_connection(self, number: int) -> None:
        """Look up two services, which fills the list cache, and then start a long poll."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._registry.port)
        self._connections.callback(writer.close)
        for service in (self._service(2 * number), self._service(2 * number + 1)):
            writer.write(request("GET", f"/services/{service}"))
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"(?i)content-length: (\d+)", head)
            if length is None or not head.startswith(b"HTTP/1.1 200"):
                raise RuntimeError(f"a lookup failed: {head!r}")
            revision = json.loads(await reader.readexactly(int(length[1])))["revision"]
        writer.write(request("GET", f"/services/{service}?wait=60s&revision={revision}"))

"""Nacos gRPC clients that measure the latency of instance and configuration changes."""

import asyncio
import functools
import json
import re
import time
from collections.abc import Callable
from typing import Any, Final

from benchmarks.clients.grpc_client import GrpcClient
from benchmarks.harness import sample_instances
from benchmarks.nacos.nacos_grpc import (
    CONNECT_BATCH_SIZE,
    SERVICE_SIZE,
    TIMEOUT,
    connect_client,
    encode_request,
)
from benchmarks.registry.configs import make_text
from rollbook.model.configs import compute_md5
from rollbook_common.nacos.payload import decode_payload

WARM_UP: Final = 4
"""The number of unmeasured changes before the first round."""

PAUSE: Final = 0.3
"""Seconds between changes, which gives the server time to read the acknowledgments."""

CONNECTION_NOT_READY_CODES: Final = (301, -401)
"""The error codes that Nacos returns until it has fully registered a new connection."""

_TYPE: Final = re.compile(rb"\x1a.([A-Z][A-Za-z]+)Request", re.DOTALL)
_REQUEST_ID: Final = re.compile(rb'"requestId":"([^"]+)"')


async def _connect(port: int, on_push: Callable[[bytes], object] = lambda _: None) -> GrpcClient:
    """Open a connection that passes each push to ``on_push`` and then acknowledges it."""

    def receive(client: GrpcClient, push: bytes) -> None:
        on_push(push)
        client.write(encode_ack(push))

    return await connect_client(port, on_message=receive)


async def _request(client: GrpcClient, kind: str, **body: Any) -> dict[str, Any]:
    """Send a request and return the response body, or raise `RuntimeError` if it is rejected."""
    data = encode_request(kind, **body)
    async with asyncio.timeout(TIMEOUT):
        while True:
            answer: dict[str, Any] = json.loads(decode_payload(await client.request(data)).body)
            if answer.get("resultCode") == 200:
                return answer
            # Like the Nacos SDKs, retry until the server has processed the setup message.
            if answer.get("errorCode") not in CONNECTION_NOT_READY_CODES:
                raise RuntimeError(f"{kind} was rejected: {answer}")
            await asyncio.sleep(0.01)


def encode_ack(push: bytes) -> bytes:
    """Build the acknowledgment for a push. Full parsing would be too slow with 1,000 subscribers."""
    kind, request_id = _TYPE.search(push), _REQUEST_ID.search(push)
    if kind is None or request_id is None:
        raise ValueError(f"not a push message: {push[:500]!r}")
    # Include the quotes so that the placeholder cannot match elsewhere in the message.
    return _encode_ack(kind[1], len(request_id[1])).replace(
        b'"%b"' % (b"?" * len(request_id[1])), b'"%b"' % request_id[1]
    )


@functools.cache
def _encode_ack(kind: bytes, id_length: int) -> bytes:
    return encode_request(
        f"{kind.decode()}Response", requestId="?" * id_length, resultCode=200, errorCode=0, success=True
    )


class Subscribers:
    """A publisher that changes a service, and the subscribers of the service."""

    def __init__(self, port: int, count: int) -> None:
        self._port = port
        self._count = count
        self._service = {
            "namespace": "public",
            "serviceName": f"with-{count}-subscribers",
            "groupName": "DEFAULT_GROUP",
        }
        self._publisher: GrpcClient
        self._subscribers: list[GrpcClient] = []
        self._mark = _mark(0)
        self._missing: set[int] = set()
        self._all = asyncio.Event()
        self._changes = 0

    async def connect(self) -> None:
        self._publisher = await _connect(self._port)
        await self._publish()
        for first in range(0, self._count, CONNECT_BATCH_SIZE):
            self._subscribers += await asyncio.gather(
                *(self._subscribe(n) for n in range(first, min(first + CONNECT_BATCH_SIZE, self._count)))
            )
        # Warm up the JVM, and consume the delayed initial push that Nacos sends to each new subscriber.
        for _ in range(WARM_UP):
            await self.change()

    async def _subscribe(self, number: int) -> GrpcClient:
        connection = await _connect(self._port, functools.partial(self._receive, number))
        await _request(connection, "SubscribeServiceRequest", subscribe=True, clusters="", **self._service)
        return connection

    def _receive(self, number: int, push: bytes) -> None:
        if self._mark in push:
            self._missing.discard(number)
            if not self._missing:
                self._all.set()

    async def _publish(self) -> None:
        instances = [
            {
                "ip": sample_instances.address(n),
                # Change the port, because r-nacos does not push metadata-only changes.
                "port": sample_instances.PORT + self._changes,
                "weight": 1.0,
                "healthy": True,
                "enabled": True,
                "ephemeral": True,
                "clusterName": "DEFAULT",
                "serviceName": self._service["serviceName"],
                "metadata": sample_instances.METADATA | {"change": self._mark.decode()},
            }
            for n in range(SERVICE_SIZE)
        ]
        await _request(
            self._publisher,
            "BatchInstanceRequest",
            type="batchRegisterInstance",
            instances=instances,
            **self._service,
        )

    async def change(self) -> float:
        """Return the milliseconds from a change until the last subscriber has it."""
        self._changes += 1
        self._mark, self._missing = _mark(self._changes), set(range(self._count))
        self._all.clear()
        began = time.perf_counter()
        await self._publish()
        async with asyncio.timeout(TIMEOUT):
            await self._all.wait()
        took = (time.perf_counter() - began) * 1000
        await asyncio.sleep(PAUSE)
        return took

    def close(self) -> None:
        for connection in (self._publisher, *self._subscribers):
            connection.close()


def _mark(change: int) -> bytes:
    """Return a marker that identifies a change. It is long and distinctive to make searching fast."""
    return f"{change:~^24}".encode()


class ConfigListener:
    """Listens to a configuration and fetches its content after each notification, like the Nacos SDKs."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._config = {"dataId": "listened", "group": "DEFAULT_GROUP", "tenant": ""}
        self._connection: GrpcClient
        self._publisher: GrpcClient
        self._notified = asyncio.Event()
        self._changes = 0

    async def connect(self) -> None:
        self._publisher = await _connect(self._port)
        self._connection = await _connect(self._port, self._receive)
        await self.change()

    def _receive(self, push: bytes) -> None:
        if b"ConfigChangeNotifyRequest" in push:
            self._notified.set()

    async def change(self) -> float:
        """Return the milliseconds from a publish until the listener has the new content."""
        md5 = compute_md5(make_text(self._changes)) if self._changes else ""
        await _request(
            self._connection,
            "ConfigBatchListenRequest",
            listen=True,
            configListenContexts=[self._config | {"md5": md5}],
        )
        self._changes += 1
        text = make_text(self._changes).decode()
        self._notified.clear()
        began = time.perf_counter()
        await _request(self._publisher, "ConfigPublishRequest", content=text, **self._config)
        async with asyncio.timeout(TIMEOUT):
            await self._notified.wait()
        answer = await _request(self._connection, "ConfigQueryRequest", **self._config)
        took = (time.perf_counter() - began) * 1000
        if answer["content"] != text:
            raise RuntimeError(f"the listener fetched unexpected content: {answer['content'][:20]!r}")
        return took

    def close(self) -> None:
        self._connection.close()
        self._publisher.close()

"""The time from a change until Nacos' gRPC clients have it: subscribers of a service, and a configuration's
listener.
"""

from __future__ import annotations

import asyncio
import functools
import json
import re
import time
from typing import TYPE_CHECKING, Any, Final

from benchmarks.harness import sample_instances
from benchmarks.nacos.nacos_grpc import AT_ONCE, PATIENCE, STANDING, connect_client, encode_request
from benchmarks.registry.configs import make_text
from rollbook.model.configs import compute_md5
from rollbook_common.nacos.payload import decode_payload

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.clients.grpc_client import GrpcClient

WARM_UP: Final = 4
"""Changes that don't count."""

PAUSE: Final = 0.3
"""Seconds from a change to the next one, in which the servers read the acknowledgements."""

NOT_YET: Final = (301, -401)
"""Nacos' errors for requests on a connection that one of its parts doesn't know yet."""

_TYPE: Final = re.compile(rb"\x1a.([A-Z][A-Za-z]+)Request", re.DOTALL)
_REQUEST_ID: Final = re.compile(rb'"requestId":"([^"]+)"')


async def _connect(port: int, on_push: Callable[[bytes], object] = lambda _: None) -> GrpcClient:
    """Set a connection up that acknowledges pushes, after ``on_push`` got them."""

    def receive(client: GrpcClient, push: bytes) -> None:
        on_push(push)
        client.write(encode_ack(push))

    return await connect_client(port, on_message=receive)


async def _request(client: GrpcClient, kind: str, **body: Any) -> dict[str, Any]:
    """Return the body of a request's answer.

    Raises:
        RuntimeError: the server refused it.
    """
    data = encode_request(kind, **body)
    async with asyncio.timeout(PATIENCE):
        while True:
            answer: dict[str, Any] = json.loads(decode_payload(await client.request(data)).body)
            if answer.get("resultCode") == 200:
                return answer
            # SDKs wait as well until the server has read the connection's setup.
            if answer.get("errorCode") not in NOT_YET:
                raise RuntimeError(f"{kind} was refused: {answer}")
            await asyncio.sleep(0.01)


def encode_ack(push: bytes) -> bytes:
    """Return the answer to a push. Nothing is parsed, since a thousand subscribers get a list at once."""
    kind, request_id = _TYPE.search(push), _REQUEST_ID.search(push)
    if kind is None or request_id is None:
        raise ValueError(f"this is no push: {push[:500]!r}")
    # With its quotes, the placeholder is in no other place of the message.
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
        for first in range(0, self._count, AT_ONCE):
            self._subscribers += await asyncio.gather(
                *(self._subscribe(n) for n in range(first, min(first + AT_ONCE, self._count)))
            )
        # Nacos sends each new subscriber a first list, later than the answer, and gets faster.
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
                # r-nacos sends nothing if only metadata differ.
                "port": sample_instances.PORT + self._changes,
                "weight": 1.0,
                "healthy": True,
                "enabled": True,
                "ephemeral": True,
                "clusterName": "DEFAULT",
                "serviceName": self._service["serviceName"],
                "metadata": sample_instances.METADATA | {"change": self._mark.decode()},
            }
            for n in range(STANDING)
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
        async with asyncio.timeout(PATIENCE):
            await self._all.wait()
        took = (time.perf_counter() - began) * 1000
        await asyncio.sleep(PAUSE)
        return took

    def close(self) -> None:
        for connection in (self._publisher, *self._subscribers):
            connection.close()


def _mark(change: int) -> bytes:
    """Return what a list has after the change. Being long and unlike the rest, it is found quickly."""
    return f"{change:~^24}".encode()


class ConfigListener:
    """A configuration's listener, which asks for the text after it was notified, as SDKs do."""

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
        """Return the milliseconds from a publish until the listener has the text."""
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
        async with asyncio.timeout(PATIENCE):
            await self._notified.wait()
        answer = await _request(self._connection, "ConfigQueryRequest", **self._config)
        took = (time.perf_counter() - began) * 1000
        if answer["content"] != text:
            raise RuntimeError(f"the listener was notified, and has read {answer['content'][:20]!r}")
        return took

    def close(self) -> None:
        self._connection.close()
        self._publisher.close()

"""The throughput of heartbeats, lookups, and registrations in the Nacos HTTP API.

The requests are modeled on captured traffic from version 1.4.8 of the Nacos Java client.
"""

import itertools
import uuid
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlencode

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad, get
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Result, Row

INSTANCES: Final = 1000
SIZES: Final = (10, 100)
METADATA: Final = '{"preserved.register.source":"SPRING_CLOUD","version":"1.4.2"}'
UDP_PORT: Final = 50_000

_PREPARED: Final = 20_000
"""The number of pre-encoded requests. Each has a unique request ID, as with the real client."""


def request(method: str, path: str, parameters: dict[str, object]) -> bytes:
    """Encode a request as the Java client does."""
    lines = [
        f"{method} /nacos/v1/ns{path}?{urlencode(parameters)} HTTP/1.1",
        "Content-Type: application/x-www-form-urlencoded",
        "Accept-Charset: UTF-8",
        "Accept-Encoding: gzip,deflate,sdch",
        f"RequestId: {uuid.UUID(int=next(_numbers))}",
        "Request-Module: Naming",
        "Client-Version: Nacos-Java-Client:v1.4.8",
        "User-Agent: Nacos-Java-Client:v1.4.8",
        "Host: 127.0.0.1:8848",
        "Accept: text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2",
        "Connection: keep-alive",
    ]
    if method != "GET":
        lines.append("Content-Length: 0")
    return "\r\n".join([*lines, "", ""]).encode()


_numbers: Final = itertools.count(1)


def registration(number: int, service: str = "") -> bytes:
    """Return a registration request for the nth instance. By default, each service gets ten instances."""
    return request(
        "POST",
        "/instance",
        {
            "app": "unknown",
            "metadata": METADATA,
            "ip": sample_instances.address(number),
            "weight": "1.0",
            "ephemeral": "true",
            "serviceName": f"DEFAULT_GROUP@@{service or f'orders-{number // sample_instances.PER_SERVICE}'}",
            "enable": "true",
            "healthy": "true",
            "clusterName": "DEFAULT",
            "namespaceId": "public",
            "port": sample_instances.PORT,
            "groupName": "DEFAULT_GROUP",
        },
    )


def heartbeat(number: int) -> bytes:
    """Return a light heartbeat request for the nth instance."""
    return request(
        "PUT",
        "/instance/beat",
        {
            "app": "unknown",
            "namespaceId": "public",
            "port": sample_instances.PORT,
            "clusterName": "DEFAULT",
            "ip": sample_instances.address(number),
            "serviceName": f"DEFAULT_GROUP@@orders-{number // sample_instances.PER_SERVICE}",
        },
    )


def poll(service: str) -> bytes:
    """Return a lookup request that does not subscribe to UDP pushes."""
    return request(
        "GET",
        "/instance/list",
        {
            "app": "unknown",
            "healthyOnly": "false",
            "namespaceId": "public",
            "clientIP": "10.0.0.1",
            "serviceName": f"DEFAULT_GROUP@@{service}",
            "udpPort": 0,
            "clusters": "",
        },
    )


async def run(options: Options) -> Result:
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        ours = (registration(n) for n in range(INSTANCES))
        await HttpLoad(registry.port, ours).until(INSTANCES)
        rows = [
            await _row(
                "light beats", registry, [heartbeat(n % INSTANCES) for n in range(_PREPARED)], 64, options
            )
        ]
        for size in SIZES:
            service = f"of-{size}"
            await HttpLoad(registry.port, (registration(n, service) for n in range(size))).until(size)
            answer = get(registry.port, f"/nacos/v1/ns/instance/list?serviceName={service}")
            polls = [poll(service) for _ in range(_PREPARED)]
            name = f"list of {size} ({len(answer):,} bytes)"
            rows.append(await _row(name, registry, polls, len(answer), options))
        # All rounds share the generator, so every request registers a new instance.
        fresh = (registration(n) for n in itertools.count(1_000_000))
        rows.append(await _compared("registrations", registry, fresh, fresh, 2, options))
    return Result(
        rows=rows,
        limit="a bare aiohttp server that returns precomputed responses of the same size",
        notes=[
            f"{CONNECTIONS} connections with one request in flight each",
            "each request has a unique RequestId, as in the Java client",
            "each registration adds a new instance; there are no subscribers",
        ],
    )


async def _row(name: str, registry: Registry, requests: list[bytes], size: int, options: Options) -> Row:
    return await _compared(
        name, registry, itertools.cycle(requests), itertools.cycle(requests), size, options
    )


async def _compared(
    name: str,
    registry: Registry,
    ours: Iterator[bytes],
    theirs: Iterator[bytes],
    size: int,
    options: Options,
) -> Row:
    with BaselineServer(nacos=size) as bare:
        return await compare(
            name,
            Side(registry, lambda: HttpLoad(registry.port, ours)),
            Side(bare, lambda: HttpLoad(bare.port, theirs)),
            options,
        )

"""The latency and memory that the sidecar's Nacos relay adds to a direct connection.

Two Nacos gRPC clients reach the same registry over TLS. One connects through the relay, and the
baseline connects directly. They alternate after every operation, and only one operation is in flight at a
time. The sidecar shares the clients' core, because it runs in the application's pod.
"""

import asyncio
import contextlib
import json
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final

from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port

from benchmarks.clients.grpc_client import GrpcClient
from benchmarks.harness import machine, sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Sidecar
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.nacos.nacos_grpc import (
    SERVICE_SIZE,
    SETTLE_SECONDS,
    TIMEOUT,
    GrpcRegistry,
    connect_client,
    encode_request,
)
from benchmarks.registry.configs import TEXT_BYTES, make_text
from benchmarks.registry.push_latency import percentile
from rollbook_common.nacos import payload
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET

OPERATIONS: Final = 100
"""The number of reads or pushes for each client in a round."""

WARM_UP: Final = 10

PAUSE: Final = 0.02
"""Seconds between operations. An application's connections are mostly idle, and pushes must not coalesce."""

CONNECTIONS: Final = 5
"""The number of connections that a typical application keeps open."""

_CONFIG: Final = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "tenant": ""}
_READ: Final = encode_request("ConfigQueryRequest", **_CONFIG)


def _decode_body(message: bytes) -> Any:
    return json.loads(payload.decode_payload(message).body)


class _Application:
    """A client under test. It subscribes to its own service.

    ``publisher`` updates that service over a direct connection to the registry.
    """

    def __init__(self, client: GrpcClient, publisher: GrpcClient, service: str) -> None:
        self._client = client
        self._publisher = publisher
        self._service = {"namespace": "public", "serviceName": service, "groupName": "DEFAULT_GROUP"}
        self._changes = 0

    async def subscribe(self) -> None:
        await self._publisher.request(self._encode_change())
        await self._client.request(
            encode_request("SubscribeServiceRequest", subscribe=True, clusters="", **self._service)
        )
        self._acknowledge(await self._client.read())

    async def time_read(self) -> float:
        """Return the milliseconds that it takes to read the configuration."""
        began = time.perf_counter()
        response = await self._client.request(_READ)
        elapsed = time.perf_counter() - began
        if len(_decode_body(response).get("content") or "") != TEXT_BYTES:
            raise RuntimeError(f"expected the configuration, got {response[:200]!r}")
        return elapsed * 1000

    async def time_push(self) -> float:
        """Return the milliseconds from a registration until its push arrives."""
        change = self._encode_change()
        began = time.perf_counter()
        registering = asyncio.create_task(self._publisher.request(change))
        push = await self._client.read()
        elapsed = time.perf_counter() - began
        await registering
        self._acknowledge(push)
        return elapsed * 1000

    def _encode_change(self) -> bytes:
        self._changes += 1
        metadata = {**sample_instances.METADATA, "change": str(self._changes)}
        instances = [
            {"ip": sample_instances.address(n), "port": sample_instances.PORT, "metadata": metadata}
            for n in range(SERVICE_SIZE)
        ]
        return encode_request(
            "BatchInstanceRequest", type="batchRegisterInstance", instances=instances, **self._service
        )

    def _acknowledge(self, push: bytes) -> None:
        body = _decode_body(push)
        if body["serviceInfo"]["hosts"][0]["metadata"]["change"] != str(self._changes):
            raise RuntimeError(f"expected the push for change {self._changes}, got {push[:200]!r}")
        self._client.write(
            encode_request("NotifySubscriberResponse", requestId=body["requestId"], resultCode=200)
        )


class _Installation:
    """A registry with TLS, which clients can reach either directly or through a sidecar."""

    def __init__(self, authority: Authority) -> None:
        self._authority = authority
        settings = {f"ROLLBOOK_{name.upper()}": str(path) for name, path in authority.settings().items()}
        # The readiness check is the only request in plaintext.
        self.registry = GrpcRegistry(**settings, ROLLBOOK_TLS_REQUIRED="false")

    async def connect_directly(self, *requests: bytes) -> GrpcClient:
        tls = self._authority.trusted()
        tls.set_alpn_protocols(["h2"])
        return await connect_client(self.registry.grpc_port, *requests, tls=tls)

    @contextlib.contextmanager
    def run_sidecar(self, nacos_port: int = 0) -> Iterator[Sidecar]:
        """Run a sidecar on the clients' core. Without a port, it has no relay."""
        session_port = self.registry.session_port
        settings = {
            "ROLLBOOK_REGISTRY": f"rollbooks://127.0.0.1:{session_port}",
            "ROLLBOOK_REGISTRY_CA": self._authority.pem,
            "ROLLBOOK_NACOS_PORT": str(nacos_port),
        }
        sidecar = Sidecar(session_port, settings)
        sidecar.start(on_load_core=True)
        try:
            sidecar.wait_ready()
            yield sidecar
        finally:
            sidecar.stop()


def _subtract(ours: Spread, baseline: Spread) -> Spread:
    return Spread(tuple(a - b for a, b in zip(ours.values, baseline.values, strict=True)))


async def _compare_latency(
    name: str, relayed: Callable[[], Awaitable[float]], direct: Callable[[], Awaitable[float]], rounds: int
) -> list[Row]:
    async def measure_round(operations: int) -> tuple[list[float], list[float]]:
        latencies: tuple[list[float], list[float]] = ([], [])
        async with asyncio.timeout(TIMEOUT):
            for _ in range(operations):
                for operation, samples in zip((relayed, direct), latencies, strict=True):
                    await asyncio.sleep(PAUSE)
                    samples.append(await operation())
        return latencies

    await measure_round(WARM_UP)
    measured = [await measure_round(OPERATIONS) for _ in range(rounds)]
    rows = []
    for label, share in (("p50", 0.5), ("p90", 0.9)):
        ours = Spread(tuple(percentile(samples, share) for samples, _ in measured))
        baseline = Spread(tuple(percentile(samples, share) for _, samples in measured))
        rows.append(Row(name=f"{name}: {label}", unit="ms", ours=ours, limit=baseline))
        rows.append(
            Row(name=f"{name}: added at {label}", unit="ms", ours=_subtract(ours, baseline), limit=None)
        )
    return rows


async def _measure_latency(installation: _Installation, publisher: GrpcClient, rounds: int) -> list[Row]:
    port = free_port(GRPC_PORT_OFFSET)
    with (
        installation.run_sidecar(port) as sidecar,
        contextlib.closing(await connect_client(port + GRPC_PORT_OFFSET, _READ)) as relayed_client,
        contextlib.closing(await installation.connect_directly(_READ)) as direct_client,
    ):
        relayed = _Application(relayed_client, publisher, "relayed")
        direct = _Application(direct_client, publisher, "direct")
        async with asyncio.timeout(TIMEOUT):
            await relayed.subscribe()
            await direct.subscribe()
        sidecar.reset_profile()
        return [
            *await _compare_latency("read", relayed.time_read, direct.time_read, rounds),
            *await _compare_latency("push", relayed.time_push, direct.time_push, rounds),
        ]


async def _measure_memory(installation: _Installation, rounds: int) -> list[Row]:
    async def read_settled_memory(sidecar: Sidecar) -> float:
        await asyncio.sleep(SETTLE_SECONDS)
        return machine.resident_mib(sidecar.pid)

    without_relay, unused, connected = [], [], []
    port = free_port(GRPC_PORT_OFFSET)
    for _ in range(rounds):
        with installation.run_sidecar() as sidecar:
            without_relay.append(await read_settled_memory(sidecar))
        with installation.run_sidecar(port) as sidecar, contextlib.ExitStack() as clients:
            unused.append(await read_settled_memory(sidecar))
            async with asyncio.timeout(TIMEOUT):
                for _ in range(CONNECTIONS):
                    client = await connect_client(port + GRPC_PORT_OFFSET, *[_READ] * OPERATIONS)
                    clients.callback(client.close)
            connected.append(await read_settled_memory(sidecar))
    ours, baseline = Spread(tuple(connected)), Spread(tuple(without_relay))
    return [
        Row(name="memory: no connections", unit="MiB", ours=Spread(tuple(unused)), limit=baseline),
        Row(name=f"memory: {CONNECTIONS} connections", unit="MiB", ours=ours, limit=baseline),
        Row(
            name=f"memory: added by {CONNECTIONS} connections",
            unit="MiB",
            ours=_subtract(ours, baseline),
            limit=None,
        ),
    ]


async def run(options: Options) -> Result:
    publish = encode_request("ConfigPublishRequest", content=make_text(0).decode(), **_CONFIG)
    with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as directory:
        installation = _Installation(Authority(Path(directory)))
        with (
            installation.registry,
            contextlib.closing(await installation.connect_directly(publish)) as publisher,
        ):
            rows = await _measure_latency(installation, publisher, options.rounds)
            rows += await _measure_memory(installation, options.rounds)
    return Result(
        rows=rows,
        limit="a direct gRPC connection with TLS; for memory, a sidecar without the relay",
        notes=[
            f"the configuration is {TEXT_BYTES:,} bytes, and each push contains {SERVICE_SIZE} instances",
            f"{OPERATIONS} operations per client and round, each after an idle period of {PAUSE * 1000:g} ms",
            f"memory is measured after {OPERATIONS} reads on each connection",
            "the registry does not authenticate either client",
        ],
    )

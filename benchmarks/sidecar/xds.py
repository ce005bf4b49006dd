"""How fast the sidecar passes a change on to an xDS client, and how much memory its xDS server needs.

The moment at which a change reaches the sidecar cannot be observed from outside. The clock therefore starts
at the publisher, which gives an upper bound. The baseline is a second sidecar without xDS, which answers a
long poll for the same kind of change.
"""

import asyncio
import contextlib
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import aiohttp
import grpc.aio
from envoy.service.discovery.v3 import discovery_pb2  # type: ignore[import-untyped]

from benchmarks.cluster.pod_setup import until
from benchmarks.harness import machine, sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Registry, Sidecar, free_port
from benchmarks.harness.report import Result, Row, Spread, once
from rollbook import Client, Entry

METHOD: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
LISTENER: Final = "type.googleapis.com/envoy.config.listener.v3.Listener"
CLUSTER: Final = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
ENDPOINTS: Final = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"

SERVICES: Final = 10
SIZES: Final = (10, 100)
CHANGES: Final = 100
PAUSE_SECONDS: Final = 0.01


class AdsStream:
    """A grpcio stream that subscribes and acknowledges like a gRPC client, but connects to no endpoint."""

    def __init__(self, channel: grpc.aio.Channel, names: Sequence[str]) -> None:
        self._call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(METHOD)()
        self._names = names

    async def subscribe(self) -> None:
        for kind in LISTENER, CLUSTER, ENDPOINTS:
            await self._send(type_url=kind)
            await self.wait_for(kind)

    async def wait_for(self, text: str) -> float:
        """Acknowledge responses until one contains this text, and return the time of its arrival."""
        while True:
            response = await self._call.read()
            arrived = time.perf_counter()
            assert isinstance(response, bytes), "the sidecar closed the stream"
            parsed = discovery_pb2.DiscoveryResponse.FromString(response)
            await self._send(
                type_url=parsed.type_url, version_info=parsed.version_info, response_nonce=parsed.nonce
            )
            if text.encode() in response:
                return arrived

    async def _send(self, **fields: str) -> None:
        request = discovery_pb2.DiscoveryRequest(resource_names=self._names, **fields)
        await self._call.write(request.SerializeToString())


class LongPoll:
    """Watches one service through a sidecar's HTTP API."""

    def __init__(self, http: aiohttp.ClientSession, url: str) -> None:
        self._http = http
        self._url = url
        self._query: dict[str, str] = {}

    async def wait_for(self, ip: str) -> float:
        """Poll until the list contains this address, and return the time of its arrival."""
        while True:
            async with self._http.get(self._url, params=self._query, raise_for_status=True) as response:
                await response.read()
                arrived = time.perf_counter()
                found = await response.json()
            self._query = {"wait": "30s", "revision": found["revision"]}
            if any(instance["ip"] == ip for instance in found["instances"]):
                return arrived


async def _time_changes(
    client: Client, service: str, wait_for: Callable[[str], Awaitable[float]]
) -> list[float]:
    """Return the milliseconds that each of a series of registrations takes to arrive."""
    delays = []
    for n in range(CHANGES):
        entry = Entry(service=service, ip=f"192.0.2.{100 + n}", port=sample_instances.PORT)
        arrival = asyncio.ensure_future(wait_for(entry.ip))
        await asyncio.sleep(PAUSE_SECONDS)
        began = time.perf_counter()
        client.put(entry)
        delays.append((await asyncio.wait_for(arrival, 60) - began) * 1000)
        client.remove(entry.ref)
    return delays


def _percentiles(rounds: list[list[float]], percent: int) -> Spread:
    return Spread(
        tuple(statistics.quantiles(delays, n=100, method="inclusive")[percent - 1] for delays in rounds)
    )


async def _measure(size: int, *, registry: Registry, client: Client, rounds: int) -> list[Row]:
    # Each sidecar has its own services, so that it is idle while the other one is measured.
    xds_names, http_names = ([f"{kind}-{size}-{n}" for n in range(SERVICES)] for kind in ("xds", "http"))
    entries = [sample_instances.entry(n + 1, name) for name in xds_names + http_names for n in range(size)]
    client.put(*entries)
    await client.confirmed(*(entry.ref for entry in entries))
    port = free_port()
    async with contextlib.AsyncExitStack() as stack:
        plain = stack.enter_context(Sidecar(registry.session_port))
        ours = stack.enter_context(Sidecar(registry.session_port, {"ROLLBOOK_XDS_PORT": str(port)}))
        http = await stack.enter_async_context(aiohttp.ClientSession(f"http://127.0.0.1:{plain.port}"))
        polls = [LongPoll(http, f"/services/{name}") for name in http_names]
        for poll in polls:
            await poll.wait_for(entries[0].ip)
        channel = await stack.enter_async_context(
            grpc.aio.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)])
        )
        stream = AdsStream(channel, xds_names)
        await stream.subscribe()
        pushed, polled = [], []
        for _ in range(rounds):
            pushed.append(await _time_changes(client, xds_names[0], stream.wait_for))
            polled.append(await _time_changes(client, http_names[0], polls[0].wait_for))
        memory, baseline = (machine.resident_mib(sidecar.pid) for sidecar in (ours, plain))
    name = f"{SERVICES} services of {size} instances"
    return [
        *(
            Row(
                name=f"{name}: registration to client, p{n}",
                unit="ms",
                ours=_percentiles(pushed, n),
                limit=_percentiles(polled, n),
            )
            for n in (50, 99)
        ),
        once(f"{name}: memory", "MiB", memory, baseline),
        once(f"{name}: additional memory", "MiB", memory - baseline),
    ]


async def run(options: Options) -> Result:
    rows = []
    with Registry() as registry:
        async with Client(f"127.0.0.1:{registry.session_port}") as client:
            view = (await client.subscribe("unused")).view
            await until(lambda: view.settled, "the registry has completed its initial sync")
            # The first sidecars compile their modules, which inflates their memory.
            await _measure(1, registry=registry, client=client, rounds=1)
            for size in SIZES:
                rows += await _measure(size, registry=registry, client=client, rounds=options.rounds)
    return Result(
        rows=rows,
        limit="a sidecar without xDS that answers an HTTP long poll for the same change",
        notes=["the targets are 10 ms from the sidecar to the client and 8 MiB of additional memory"],
    )

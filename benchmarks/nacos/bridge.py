"""The latency that the bridge adds, and the cost of synchronizing a catalog with a second Rollbook.

Half of the instances start on each side. Every service has instances on both sides, so each service needs a
subscription, an import, and an export.
"""

import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from benchmarks.harness import machine, sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Process, Registry, free_port
from benchmarks.harness.report import Result, Row, Spread, once
from rollbook import Client, events

SERVICE_COUNTS: Final = (1_000, 10_000)
INSTANCES_PER_SIDE: Final = 5
SERVICES_PER_CLIENT: Final = 2_000
CHANGES: Final = 100
IDLE_SECONDS: Final = 15.0


@contextlib.asynccontextmanager
async def _start_side(services: int, first_number: int) -> AsyncIterator[tuple[Registry, int]]:
    """Yield a settled registry that has instances of every service, and its gRPC port."""
    grpc_port = free_port()
    settings = {"ROLLBOOK_GRPC_PORT": str(grpc_port), "ROLLBOOK_HOST": "127.0.0.1"}
    async with contextlib.AsyncExitStack() as stack:
        registry = stack.enter_context(Registry(settings))
        for start in range(0, services, SERVICES_PER_CLIENT):
            client = await stack.enter_async_context(Client(f"127.0.0.1:{registry.session_port}"))
            entries = [
                sample_instances.entry(first_number + n * INSTANCES_PER_SIDE + i, f"service-{n}")
                for n in range(start, min(services, start + SERVICES_PER_CLIENT))
                for i in range(INSTANCES_PER_SIDE)
            ]
            client.put(*entries)
            await client.confirmed(*(entry.ref for entry in entries))
        yield registry, grpc_port


async def _wait_until_settled(client: Client) -> None:
    view = (await client.subscribe("service-0")).view
    while not view.settled:
        await asyncio.sleep(0.1)


async def _measure_changes(name: str, source: Registry, target: Registry, rounds: int) -> Row:
    """Measure how long each change takes to reach a subscriber on each side of the bridge."""
    entry = sample_instances.entry(0, name)
    loop = asyncio.get_running_loop()
    arrivals: dict[Client, asyncio.Future[float]] = {}

    def watch(client: Client) -> None:
        def on_event(event: events.Event) -> None:
            if isinstance(event, events.ListChanged) and event.change.put and client in arrivals:
                arrivals.pop(client).set_result(time.perf_counter())

        client.listen(on_event)

    near, far = (f"127.0.0.1:{registry.session_port}" for registry in (source, target))
    async with Client(near) as publisher, Client(near) as direct, Client(far) as bridged:
        for client in direct, bridged:
            await client.subscribe(name)
            watch(client)
        medians = []
        for round_ in range(rounds + 1):
            delays = []
            for n in range(CHANGES):
                futures = [arrivals.setdefault(client, loop.create_future()) for client in (bridged, direct)]
                began = time.perf_counter()
                publisher.put(msgspec.structs.replace(entry, weight=float(n + 1)))
                delays.append([(at - began) * 1000 for at in await asyncio.gather(*futures)])
                await asyncio.sleep(0.005)
            if round_:  # the first round warms up, and includes the discovery of the service
                medians.append([statistics.median(column) for column in zip(*delays, strict=True)])
    ours, limit = (Spread(column) for column in zip(*medians, strict=True))
    added = Spread(tuple(a - b for a, b in medians))
    return Row(name=f"{name} of a change: p50", unit="ms", ours=ours, limit=limit, more={"added": added})


async def _measure_catalog(services: int, options: Options, *, with_changes: bool) -> list[Row]:
    size = f"{services:,} services, {services * 2 * INSTANCES_PER_SIDE:,} instances"
    async with (
        _start_side(services, 1) as (local, _),
        _start_side(services, 1 + services * INSTANCES_PER_SIDE) as (remote, grpc_port),
        Client(f"127.0.0.1:{local.session_port}") as client,
    ):
        await _wait_until_settled(client)
        port = free_port()
        bridge = Process(
            *(sys.executable, "-m", "rollbook_bridge", "--name=east", "--host=127.0.0.1", f"--port={port}"),
            *(f"--registry=127.0.0.1:{local.session_port}", f"--registry-http-port={local.port}"),
            *(f"--remote=127.0.0.1:{remote.port}", f"--remote-grpc-port={grpc_port}"),
            name="bridge",
            environment={"PYTHONMALLOC": "malloc"},  # set by the image
            port=port,
            ready="/readyz",
        )
        bridge.start_timeout = 300.0  # Copying the larger catalog takes a minute even on a fast core.
        began = time.monotonic()
        bridge.start()
        try:
            await asyncio.to_thread(bridge.wait_ready, 0.1)
            seconds, cpu = time.monotonic() - began, machine.cpu_seconds(bridge.pid) or 0.0
            await asyncio.sleep(IDLE_SECONDS / 3)  # the last pushes are still arriving
            before = machine.cpu_seconds(bridge.pid) or 0.0
            await asyncio.sleep(IDLE_SECONDS)
            idle = ((machine.cpu_seconds(bridge.pid) or 0.0) - before) / IDLE_SECONDS
            rows = [
                once(f"{size}: from start to ready", "s", seconds),
                once(f"{size}: CPU time until ready", "s", cpu),
                once(f"{size}: memory", "MiB", machine.resident_mib(bridge.pid)),
                once(f"{size}: idle CPU", "% of a core", 100 * idle),
            ]
            if with_changes:
                rows.append(await _measure_changes("export", local, remote, options.rounds))
                rows.append(await _measure_changes("import", remote, local, options.rounds))
            return rows
        finally:
            await asyncio.to_thread(bridge.stop)


async def run(options: Options) -> Result:
    rows: list[Row] = []
    for services in SERVICE_COUNTS:
        scaled = max(1, round(services * options.scale))
        rows += await _measure_catalog(scaled, options, with_changes=not rows)
    return Result(
        rows=rows,
        limit="a direct subscription to the same change",
        notes=["both registries and the bridge share one core"],
    )

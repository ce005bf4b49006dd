"""Compare Rollbook with r-nacos and Nacos. A run takes about 15 minutes.

The servers share one core, and the load generator uses another. Rounds are interleaved so that background
noise affects all servers, and memory is measured on freshly started servers. Everything runs in an isolated
network namespace. To publish the results, run ``python -m benchmarks.page``.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad
from benchmarks.fleet.load import build_generator
from benchmarks.harness import machine, network, process
from benchmarks.harness.comparison import Options, Round, Side, measure_round
from benchmarks.harness.report import Spread, number
from benchmarks.nacos.nacos_grpc import GrpcRegistry
from benchmarks.peers import million, servers
from benchmarks.peers.grpc_requests import OPERATIONS, RelayedRegistry, measure_grpc_round
from benchmarks.peers.requests import CONFIGS, Requests, make_nacos_requests, make_native_requests
from benchmarks.peers.subscribers import ConfigListener, Subscribers
from rollbook_common.program.system_resources import raise_descriptor_limit

OUT: Final = process.ROOT / "build" / "benchmarks"
PARTS: Final = ("grpc", "http", "memory")
"""The parts that make up ``peers.json``. Each of the other parts saves its own file."""

PUBLISHES: Final = "configurations of 5 KB: publishes, one at a time"
"""Publishes are sequential because lock contention in the embedded Nacos database fails concurrent ones."""

NATIVE_API: Final = "Rollbook's own API"
RELAYED: Final = "Rollbook through the relay"

SETTLE_SECONDS: Final = 1.0
"""The delay before memory is measured."""

RESUME_SECONDS: Final = 0.7
"""Time for a resumed server to refresh its clock. Until then, r-nacos rejects requests."""

BASE_INSTANCES: Final = 1000
"""The number of instances that stay registered and send heartbeats."""

FIRST_NEW_INSTANCE: Final = 100_000
"""The first instance number that the registration benchmark uses."""

BATCH_SIZE: Final = 2000
"""The number of requests per batch when registering or deregistering in bulk."""


class Scale(NamedTuple):
    """The duration and size of a run.

    Attributes:
        rounds: The number of rounds per server.
        seconds: The duration of each throughput round.
        warm_up: Seconds of load to warm up a JVM.
        subscribers: The number of subscribers in the fan-out measurement.
        changes: The number of changes to push in each round.
        fleet: The number of instances for measuring deregistrations and heartbeats that overflow caches.
        instances: The peak number of instances in the memory measurement.
        quiet: Seconds between the last deregistration and the final memory measurement.
        services: The number of services in the ``million`` part.
        registration_seconds: The time limit for registering those services.
        lookup_seconds: How long that part looks up services.
    """

    rounds: int = 4
    seconds: float = 1.0
    warm_up: float = 5.0
    subscribers: int = 1000
    changes: int = 3
    fleet: int = 20_000
    instances: int = 100_000
    quiet: float = 120.0
    services: int = 1_000_000
    registration_seconds: float = 600.0
    lookup_seconds: float = 60.0


QUICK: Final = Scale(
    rounds=1,
    seconds=0.3,
    warm_up=0.5,
    subscribers=100,
    changes=2,
    fleet=2000,
    instances=10_000,
    quiet=1.0,
    services=10_000,
    lookup_seconds=1.0,
)


class Peer(NamedTuple):
    """A server under comparison.

    Attributes:
        name: The column heading in the results.
        start: Creates the server process, which must have a ``grpc_port`` attribute.
        requests: The request builders for the API to measure.
        compiles: Whether the server has a JIT compiler and needs a longer warm-up.
        start_large: Creates the server process for the ``million`` part, or is ``None`` to skip that part.
    """

    name: str
    start: Callable[[], Any]
    requests: Requests
    compiles: bool = False
    start_large: Callable[[], Any] | None = None


class Figures:
    """The results, keyed by row and server."""

    def __init__(self) -> None:
        self.rows: dict[str, dict[str, Any]] = {}

    def add(self, row: str, unit: str, peer: str, values: list[float], **more: float) -> None:
        figure = Spread(tuple(values)).as_json() | more
        self.rows.setdefault(row, {"name": row, "unit": unit, "figures": {}})["figures"][peer] = figure
        print(f"{row:50} {peer:20} {number(figure['median']):>10} {unit}  {more or ''}", flush=True)


class _RequestRows:
    """Measures each server's throughput and CPU time per request."""

    def __init__(self, peers: dict[str, tuple[Any, Peer]], scale: Scale, figures: Figures) -> None:
        self._peers = peers
        self._scale = scale
        self._figures = figures

    async def measure_all(self) -> None:
        for server, peer in self._peers.values():
            await _prepare(server.port, peer.requests)
        measure = self._measure_throughput
        await measure("heartbeats", lambda r: (_cycle(r.heartbeat, range(BASE_INSTANCES)), r.renewed))
        await measure("lists of 10", lambda r: (itertools.repeat(r.list_instances("of-10")), 200))
        await measure("lists of 100", lambda r: (itertools.repeat(r.list_instances("of-100")), 200))
        await measure("configurations of 5 KB: reads", lambda r: (_cycle(r.read_config, range(CONFIGS)), 200))
        await self._measure_publishes()
        fleet = range(BASE_INSTANCES, BASE_INSTANCES + self._scale.fleet)
        for server, peer in self._peers.values():
            await _send_all(server.port, peer.requests.register, fleet, peer.requests.registered)
        await measure(
            f"heartbeats of {len(fleet):,} instances", lambda r: (_cycle(r.heartbeat, fleet), r.renewed)
        )
        await self._measure_deregistrations(fleet)
        await measure(
            "registrations", lambda r: (map(r.register, itertools.count(FIRST_NEW_INSTANCE)), r.registered)
        )

    async def measure_grpc(self) -> None:
        for row, operation in OPERATIONS.items():

            async def measure(name: str, number: int, operation: str = operation) -> Round:
                server, peer = self._peers[name]
                warm_up = self._scale.warm_up if peer.compiles else 0.3
                if number:
                    server.reset_profile()
                return await measure_grpc_round(server, operation, self._scale.seconds if number else warm_up)

            await self._measure_interleaved(row, measure)

    async def _measure_throughput(
        self,
        row: str,
        make: Callable[[Requests], tuple[Iterator[bytes], int]],
        connections: int = CONNECTIONS,
    ) -> None:
        sides = {
            name: _make_side(server, *make(peer.requests), connections)
            for name, (server, peer) in self._peers.items()
        }

        async def measure(name: str, number: int) -> Round:
            warm_up = self._scale.warm_up if self._peers[name][1].compiles else 0.3
            return await measure_round(
                sides[name], Options(seconds=self._scale.seconds if number else warm_up)
            )

        await self._measure_interleaved(row, measure)

    async def _measure_publishes(self) -> None:
        """Measure publishes alongside a baseline that only commits to SQLite."""
        baseline = Peer("SQLite commit only", servers.DurableBaseline, make_nacos_requests())
        with baseline.start() as server:
            self._peers[baseline.name] = server, baseline
            await self._measure_throughput(
                PUBLISHES, lambda r: (map(r.publish, itertools.count(CONFIGS)), 200), connections=1
            )
            del self._peers[baseline.name]

    async def _measure_deregistrations(self, fleet: range) -> None:
        """Deregister a different slice of the fleet in each round."""
        size = len(fleet) // (self._scale.rounds + 1)

        async def measure(name: str, number: int) -> Round:
            server, peer = self._peers[name]
            requests = map(peer.requests.deregister, fleet[number * size : (number + 1) * size])
            began, used, own = time.perf_counter(), server.cpu_seconds, time.process_time()
            await HttpLoad(server.port, requests, peer.requests.deregistered).until(size)
            took = time.perf_counter() - began
            used, own = server.cpu_seconds - used, time.process_time() - own
            return Round(rate=size / took, server_busy=used / took, load_busy=own / took)

        await self._measure_interleaved("deregistrations", measure)

    async def _measure_interleaved(self, row: str, measure: Callable[[str, int], Awaitable[Round]]) -> None:
        """Call ``measure`` with each server name and round number. Round 0 is a warm-up."""
        found: dict[str, list[Round]] = {name: [] for name in self._peers}
        for count in range(self._scale.rounds + 1):
            for name, rounds in found.items():
                async with _others_paused(self._peers, name):
                    rounds.append(await measure(name, count))
        for name, (_, *rounds) in found.items():
            rates = [each.rate for each in rounds]
            if not all(rates):
                raise RuntimeError(f"{name} returned no responses during a round: {row}")
            processor_us = sum(each.server_busy or 0 for each in rounds) / sum(rates) * 1e6
            load_busy = max(each.load_busy for each in rounds)
            self._figures.add(row, "/s", name, rates, processor_us=processor_us, load_busy=load_busy)


@contextlib.asynccontextmanager
async def _others_paused(peers: dict[str, tuple[Any, Peer]], name: str) -> AsyncIterator[None]:
    """Suspend the other servers, so that their background work does not slow down the measured server."""
    pids = [server.pid for other, (server, _) in peers.items() if other != name]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        await asyncio.sleep(RESUME_SECONDS)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _cycle(make: Callable[[int], bytes], numbers: range) -> Iterator[bytes]:
    return itertools.cycle([make(n) for n in numbers])


async def _send_all(port: int, make: Callable[[int], bytes], numbers: range, status: int) -> None:
    for first in numbers[::BATCH_SIZE]:
        group = range(first, min(first + BATCH_SIZE, numbers.stop))
        await HttpLoad(port, map(make, group), status).until(len(group))


def _make_side(server: Any, requests: Iterator[bytes], status: int, connections: int) -> Side:
    return Side(server, lambda: HttpLoad(server.port, requests, status, connections=connections))


async def _prepare(port: int, requests: Requests) -> None:
    """Create the instances and configurations that the measured requests refer to."""
    instances = [requests.register(n) for n in range(BASE_INSTANCES)]
    instances += [requests.register(n, f"of-{size}") for size in (10, 100) for n in range(size)]
    await HttpLoad(port, iter(instances), requests.registered).until(len(instances))
    publishes = map(requests.publish, range(CONFIGS))
    await HttpLoad(port, publishes, requests.created, connections=1).until(CONFIGS)


async def _measure_changes(peers: dict[str, tuple[Any, Peer]], scale: Scale, figures: Figures) -> None:
    """Measure how long changes take to reach Nacos gRPC clients."""
    makers: dict[str, Callable[[int], Subscribers | ConfigListener]] = {
        "1 change → a gRPC subscriber": lambda port: Subscribers(port, 1),
        f"1 change → the last of {scale.subscribers:,}": lambda port: Subscribers(port, scale.subscribers),
        "configurations of 5 KB: publish → a gRPC listener": ConfigListener,
    }
    for row, make in makers.items():
        clients = {name: make(server.grpc_port) for name, (server, _) in peers.items()}
        for name, client in clients.items():
            try:
                await client.connect()
            except TimeoutError as error:
                error.add_note(f"{name} did not deliver the first change: {row}")
                raise
        took: dict[str, list[float]] = {name: [] for name in clients}
        used = dict.fromkeys(clients, 0.0)
        for _ in range(scale.rounds):
            for name, client in clients.items():
                async with _others_paused(peers, name):
                    began = time.process_time()
                    took[name] += [await client.change() for _ in range(scale.changes)]
                    used[name] += time.process_time() - began
        for name, client in clients.items():
            figures.add(row, "ms", name, took[name], load_ms=used[name] / len(took[name]) * 1000)
            client.close()


async def _measure_memory(peers: list[Peer], scale: Scale, figures: Figures) -> None:
    """Measure each server's memory when idle, when filled, and after all instances have been removed."""

    def note(row: str, name: str, pid: int) -> None:
        figures.add(f"resident memory: {row}", "MiB", name, [machine.resident_mib(pid)])

    gone = f"after {scale.instances * 24 // 10:,} came and went"
    with contextlib.ExitStack() as running:
        pids = {}
        for peer in peers:
            server = running.enter_context(peer.start())
            pids[peer.name] = server.pid
            # The server has already sized its thread pools for one core, so a second core only saves time.
            machine.allow_both_cores(server.pid)
            async for row in _register_waves(server.port, peer.requests, scale.instances):
                await asyncio.sleep(SETTLE_SECONDS)
                note(row or gone, peer.name, server.pid)
        await asyncio.sleep(scale.quiet)
        for name, pid in pids.items():
            note(f"{gone}, {scale.quiet:.0f} s later", name, pid)


async def _register_waves(port: int, requests: Requests, most: int) -> AsyncIterator[str]:
    """Register and remove instances, yielding a label at each stage and an empty string at the end."""
    yield "idle"
    await _send_all(port, requests.register, range(most // 10), requests.registered)
    yield f"{most // 10:,} instances"
    await _send_all(port, requests.register, range(most // 10, most), requests.registered)
    yield f"{most:,} instances"
    await _send_all(port, requests.deregister, range(most), requests.deregistered)
    for first in (most, most * 17 // 10):
        others = range(first, first + most * 7 // 10)
        await _send_all(port, requests.register, others, requests.registered)
        await _send_all(port, requests.deregister, others, requests.deregistered)
    yield ""


async def _measure_million(server: Any, peer: Peer, scale: Scale, figures: Figures) -> None:
    def register(number: int) -> bytes:
        return peer.requests.register(number, million.name_service(number))

    def note(row: str, unit: str, value: float) -> None:
        figures.add(f"{scale.services:,} services: {row}", unit, peer.name, [value])

    with server:
        began = time.perf_counter()
        registering = asyncio.create_task(
            million.register_services(
                server.port, map(register, range(scale.services)), seconds=scale.registration_seconds
            )
        )
        longest = await million.find_longest_lookup(server.port, registering)
        services = await registering
        note("registered in time", "services", services)
        note("registrations", "/s", services / (time.perf_counter() - began))
        note("longest lookup during registration", "ms", longest * 1000)
        durations = await million.look_up_services(
            server.port, peer.requests, services=services, seconds=scale.lookup_seconds
        )
        if not json.loads(million.look_up_oldest(server.port))["hosts"]:
            raise RuntimeError(f"{peer.name} expired instances during the measurement")
        note("lookups", "/s", len(durations) / scale.lookup_seconds)
        note("longest lookup afterward", "ms", max(durations) * 1000)
        note("peak memory", "MiB", machine.resident_mib(server.pid, peak=True))


async def compare_peers(peers: list[Peer], parts: list[str], scale: Scale) -> Figures:
    figures = Figures()
    raise_descriptor_limit(len(peers) * scale.subscribers)
    if "http" in parts or "grpc" in parts:
        with contextlib.ExitStack() as running:
            started = {peer.name: (running.enter_context(peer.start()), peer) for peer in peers}
            of_nacos = {name: each for name, each in started.items() if name != NATIVE_API}
            # Measure HTTP last, because Nacos keeps checking the heartbeats of the instances it leaves
            # behind.
            if "grpc" in parts:
                await _measure_changes(of_nacos, scale, figures)
            if "http" in parts:
                await _RequestRows(started, scale, figures).measure_all()
    if "requests" in parts:
        columns = [peer for peer in peers if peer.name != NATIVE_API]
        columns.insert(1, Peer(RELAYED, RelayedRegistry, make_nacos_requests()))
        with contextlib.ExitStack() as running:
            started = {peer.name: (running.enter_context(peer.start()), peer) for peer in columns}
            await _RequestRows(started, scale, figures).measure_grpc()
    if "memory" in parts:
        await _measure_memory([peer for peer in peers if peer.name != NATIVE_API], scale, figures)
    if "million" in parts:
        for peer in peers:
            if peer.start_large is not None:
                await _measure_million(peer.start_large(), peer, scale, figures)
    return figures


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.peers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--quick", action="store_true", help="do a short trial run without saving results")
    parser.add_argument(
        "--parts",
        nargs="+",
        choices=(*PARTS, "requests", "million"),
        default=(*PARTS, "requests"),
        help="parts to run (default: all except million, which needs 3 GiB of memory)",
    )
    parser.add_argument(
        "--r-nacos",
        type=Path,
        metavar="PROGRAM",
        help="path of the r-nacos binary (default: install it with Cargo)",
    )
    parser.add_argument(
        "--nacos",
        type=Path,
        metavar="DIRECTORY",
        help=f"an unpacked Nacos {servers.NACOS_VERSION} release (default: skip Nacos)",
    )
    parser.add_argument(
        "--profile",
        action="store_true",
        help="write profiles of Rollbook to build/benchmarks/profile/peers, and save no results",
    )
    parser.add_argument(network.PRIVATE_FLAG, action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.nacos is not None and not (given.nacos / servers.NACOS_JAR).is_file():
        parser.error(f"--nacos {given.nacos} has no {servers.NACOS_JAR}")
    return given


def main() -> None:
    given = _parse()
    if not given.network_is_private:
        if "requests" in given.parts:
            build_generator()
        r_nacos = given.r_nacos or servers.install_r_nacos()
        network.enter_private_network("benchmarks.peers", "--r-nacos", str(r_nacos))
    if given.profile:
        process.profile_directory = OUT / "profile" / "peers"
    # Turn SIGTERM into SystemExit so that the ``with`` blocks stop the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    machine.pin_load()
    nacos_requests = make_nacos_requests()
    peers = [
        Peer(NATIVE_API, GrpcRegistry, make_native_requests()),
        Peer("Rollbook", GrpcRegistry, nacos_requests, start_large=lambda: GrpcRegistry(**million.SETTINGS)),
        Peer(
            f"r-nacos {servers.R_NACOS_VERSION}",
            lambda: servers.RNacos(given.r_nacos),
            nacos_requests,
            start_large=lambda: servers.RNacos(given.r_nacos),
        ),
    ]
    if given.nacos is not None:
        name, home = f"Nacos {servers.NACOS_VERSION}", given.nacos.resolve()
        peers.append(Peer(name, lambda: servers.Nacos(home), nacos_requests, compiles=True))
    watch, began = machine.BackgroundLoad(), time.monotonic()
    figures = uvloop.run(compare_peers(peers, given.parts, QUICK if given.quick else Scale()))
    others = watch.others()
    print(f"took {time.monotonic() - began:.0f} s; other processes used {others or 0:.2f} cores")
    if given.quick or given.profile:
        return
    large = [row for row in figures.rows.values() if " services: " in row["name"]]
    if large:
        _save("million", list(large[0]["figures"]), large, others)
    grpc = [row for row in figures.rows.values() if row["name"] in OPERATIONS]
    if grpc:
        _save("grpc_requests", list(grpc[0]["figures"]), grpc, others)
    if set(PARTS) <= set(given.parts):
        rows = [row for row in figures.rows.values() if row not in large + grpc]
        _save("peers", [peer.name for peer in peers], rows, others)


def _save(name: str, columns: list[str], rows: list[dict[str, Any]], others: float | None) -> None:
    document = {
        "benchmark": name,
        "machine": machine.describe(),
        "others": others,
        "columns": columns,
        "rows": rows,
    }
    OUT.mkdir(parents=True, exist_ok=True)
    (OUT / f"{name}.json").write_text(json.dumps(document, indent=2, ensure_ascii=False) + "\n")
    print(f"saved in {OUT / name}.json")


if __name__ == "__main__":
    main()

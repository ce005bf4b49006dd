"""Run a soak test that applies ten minutes of churn to a registry with the default timeouts.

Sessions and HTTP clients register 20,000 instances, and 500 subscribers verify the digest of every change.
Instances are continually added, updated, and removed, while sessions disconnect and reconnect. No client
misses enough heartbeats to time out, so any expiration is an error.

The test prints the result of each check, writes ``build/benchmarks/soak.json``, and exits with status 1 if a
check failed. The seed determines the changes, but not their timing.

With ``--churn``, this command runs the memory test in :mod:`benchmarks.soak.churn` instead and writes
``build/benchmarks/soak_churn.json``.
"""

import argparse
import asyncio
import dataclasses
import heapq
import json
import random
import re
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
import uvloop

from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import machine, process, report, sample_instances
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Findings, Result, Row, Spread
from benchmarks.soak import churn
from benchmarks.soak.changes import LOST_AFTER, ChangeLog, percentile
from benchmarks.soak.clients import Arrivals, Publisher, Subscriber
from rollbook import Entry, ServiceKey
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, InstanceKey, format_instance_key

HEARTBEAT_INTERVAL: Final = 5.0

UNHEALTHY_AFTER: Final = 15.0
"""The registry's default. If this process stalls for longer, expirations are expected."""

PING: Final = 20.0
MAX_DISCONNECT_SECONDS: Final = 4.0
"""The longest disconnection in seconds. A session can miss two heartbeats, but not three."""

MEMORY_SAMPLE_INTERVAL: Final = 10.0

ROUND_TRIP: Final = 0.05
MAX_PUSH_P99: Final = 0.020
MAX_GROWTH: Final = 0.05
"""The allowed relative growth in memory between the middle fifth and the last fifth of the run."""

WIDE: Final = "wide"
"""A service with many subscribers and average churn."""

EVENTS: Final = 5000
"""The capacity of ``/events``, which is small enough to fill up before the measurement starts."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """The duration and size of the test.

    Attributes:
        seconds: The duration of the churn.
        sessions: The number of sessions that register instances.
        entries: The number of instances per session.
        plain: The number of instances that are registered over HTTP.
        services: The number of services. It is low enough that every service's change history fills up before
            the last third of the run.
        followers: The number of subscribers.
        follows: The number of services per subscriber.
        wide_followers: The number of subscribers to the `WIDE` service.
        changes: Instance changes per second.
        breaks: Session disconnections per second.
    """

    seconds: float = 600.0
    seed: int = 0
    sessions: int = 250
    entries: int = 78
    plain: int = 500
    services: int = 200
    followers: int = 500
    follows: int = 4
    wide_followers: int = 100
    changes: float = 100.0
    breaks: float = 1.0

    def scaled(self, by: float) -> Plan:
        sized = {
            name: max(2, round(getattr(self, name) * by))
            for name in ("sessions", "plain", "services", "followers", "wide_followers")
        }
        return dataclasses.replace(self, **sized, changes=self.changes * by)

    def __str__(self) -> str:
        return (
            f"{self.sessions * self.entries + self.plain:,} instances over {self.sessions} sessions and "
            f"{self.plain} plain HTTP clients, {self.followers} subscribers; seed {self.seed}"
        )


class Schedule:
    def __init__(self) -> None:
        self._due: list[tuple[float, int, float, Callable[[], None]]] = []
        self._count = 0
        self.lateness: list[float] = []

    def every(self, interval: float, action: Callable[[], None], *, first: float) -> None:
        self._count += 1
        heapq.heappush(self._due, (time.monotonic() + first, self._count, interval, action))

    async def run(self) -> None:
        while True:
            now = time.monotonic()
            while self._due and self._due[0][0] <= now:
                due, order, interval, action = self._due[0]
                self.lateness.append(now - due)
                action()
                # Do not catch up on calls that were missed while this process was stalled.
                heapq.heapreplace(self._due, (max(due, now - interval) + interval, order, interval, action))
            await asyncio.sleep(max(0.0, min(0.01, self._due[0][0] - now)) if self._due else 0.01)


class HttpClients:
    def __init__(self, http: aiohttp.ClientSession, url: str, failed: Callable[[str], None]) -> None:
        self._http = http
        self._url = url
        self._failed = failed
        self._terms: dict[Entry, int] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_heartbeat: dict[str, float] = {}
        self.longest_silence = 0.0

    async def set_up(self, entry: Entry) -> Callable[[], None]:
        body = {"ip": entry.ip, "port": entry.port, "instance_id": entry.instance_id}
        url = f"{self._url}/services/{entry.service}/instances"
        async with self._http.post(url, json=body) as answer:
            term = (await answer.json())["term"]
        path = f"{url}/{_key(entry)}/beat?term={term}"
        self._last_heartbeat[path] = time.monotonic()
        return lambda: self._begin(path)

    def _begin(self, path: str) -> None:
        task = asyncio.create_task(self._send_heartbeat(path))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _send_heartbeat(self, path: str) -> None:
        now = time.monotonic()
        self.longest_silence = max(self.longest_silence, now - self._last_heartbeat[path])
        self._last_heartbeat[path] = now
        try:
            async with self._http.put(path) as answer:
                if answer.status != 202:
                    self._failed(f"a heartbeat returned {answer.status}: {await answer.text()}")
        except aiohttp.ClientError as error:
            self._failed(f"a heartbeat failed: {error}")


class Soak:
    def __init__(self, plan: Plan, registry: Registry, bare: BaselineServer) -> None:
        self._plan = plan
        self._registry = registry
        self._bare = bare
        self._rng = random.Random(plan.seed)
        self._change_log = ChangeLog()
        self._schedule = Schedule()
        self._followed_by: dict[str, set[int]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.failures: list[str] = []
        names = [WIDE, *(f"orders-{n}" for n in range(plan.services - 1))]
        self._services = [ServiceKey(DEFAULT_NAMESPACE, DEFAULT_GROUP, name) for name in names]
        self._followed_by = {name: set() for name in names}
        self._publishers = [self._publisher(n) for n in range(plan.sessions)]
        self._followers = [
            self._follower(n, arrivals) for arrivals in (Arrivals(),) for n in range(plan.followers)
        ]
        self._differing = 0
        self._memory: list[float] = []
        self._trips: list[float] = []
        self._changed = 0
        self._broken = 0

    async def run(self) -> Findings:
        async with aiohttp.ClientSession() as http:
            plain = HttpClients(http, f"http://127.0.0.1:{self._registry.port}", self._failed)
            keeping = asyncio.create_task(self._schedule.run(), name="schedule")
            try:
                await self._start_clients(plain)
                used, began = self._registry.cpu_seconds or 0.0, time.monotonic()
                await self._churn()
                took = time.monotonic() - began
                busy = ((self._registry.cpu_seconds or 0.0) - used) / took
                await self._settle()
                metrics = _Metrics(
                    await (await http.get(f"http://127.0.0.1:{self._registry.port}/metrics")).text()
                )
            finally:
                keeping.cancel()
        silence = max(plain.longest_silence, *(p.longest_silence for p in self._publishers))
        return self._findings(metrics, busy=busy, took=took, silence=silence)

    def _entry(self, number: int, service: int) -> Entry:
        return sample_instances.entry(number, self._services[service].name)

    def _publisher(self, number: int) -> Publisher:
        first = number * self._plan.entries
        # One instance of each session is in the wide service. The others are distributed over the rest.
        others = self._plan.services - 1
        entries = [
            self._entry(n, 0 if n == first else 1 + n % others)
            for n in range(first, first + self._plan.entries)
        ]
        return Publisher(number, entries, self._failed)

    def _follower(self, number: int, arrivals: Arrivals) -> Subscriber:
        wide = number < self._plan.wide_followers
        count = min(self._plan.follows, self._plan.services - 1) - wide
        services = [*self._rng.sample(self._services[1:], count), *(self._services[:1] if wide else ())]
        return Subscriber(
            number,
            services,
            arrivals=arrivals,
            change_log=self._change_log,
            followers=self._followed_by,
            failed=self._failed,
        )

    async def _start_clients(self, plain: HttpClients) -> None:
        port = self._registry.session_port
        for publisher in self._publishers:
            await publisher.set_up(port)
            self._schedule.every(
                HEARTBEAT_INTERVAL,
                self._heartbeats_of(publisher),
                first=self._rng.uniform(0, HEARTBEAT_INTERVAL),
            )
        first = self._plan.sessions * self._plan.entries
        for n in range(first, first + self._plan.plain):
            heartbeat = await plain.set_up(self._entry(n, 1 + n % (self._plan.services - 1)))
            self._schedule.every(
                HEARTBEAT_INTERVAL, heartbeat, first=self._rng.uniform(0, HEARTBEAT_INTERVAL)
            )
        for follower in self._followers:
            await follower.connect(port)
            self._schedule.every(PING, self._pinging(follower), first=self._rng.uniform(0, PING))

    @staticmethod
    def _heartbeats_of(publisher: Publisher) -> Callable[[], None]:
        return lambda: publisher.heartbeat() if publisher.ready else None

    @staticmethod
    def _pinging(follower: Subscriber) -> Callable[[], None]:
        return lambda: follower.ping() if follower.ready else None

    async def _churn(self) -> None:
        plan = self._plan
        trips = asyncio.create_task(self._round_trips(), name="round trips")
        self._schedule.every(1.0, self._check_for_failures, first=1.0)
        self._schedule.every(
            MEMORY_SAMPLE_INTERVAL if plan.seconds > 10 * MEMORY_SAMPLE_INTERVAL else 1.0,
            self._sample_memory,
            first=0.0,
        )
        end = time.monotonic() + plan.seconds
        change = broken = time.monotonic()
        while (now := time.monotonic()) < end:
            while change <= now:
                self._change()
                change += self._rng.expovariate(plan.changes)
            while broken <= now:
                self._disconnect_random_client()
                broken += self._rng.expovariate(plan.breaks)
            await asyncio.sleep(max(0.0, min(change, broken, end) - time.monotonic()))
        trips.cancel()

    def _change(self) -> None:
        publisher = self._rng.choice(self._publishers)
        index = self._rng.randrange(len(publisher.entries))
        kind = self._rng.random()
        entry = publisher.entries[index]
        service, key = entry.service, _key(entry)
        if not publisher.ready or self._change_log.is_open(service, key):
            return
        self._changed += 1
        self._change_log.changed(service, key, self._followed_by[service], time.perf_counter())
        if index in publisher.absent:
            publisher.register(index, entry)
        elif index in publisher.down or kind < 0.4:
            # Bring a down instance back up first, because registering it would also mark it as healthy.
            publisher.toggle_health(index)
        elif kind < 0.8:
            metadata = {**sample_instances.METADATA, "change": str(self._changed)}
            publisher.register(index, msgspec.structs.replace(entry, metadata=metadata))
        else:
            publisher.deregister(index)

    def _disconnect_random_client(self) -> None:
        publishes = self._rng.random() < 0.5
        pool: Sequence[Publisher | Subscriber] = self._publishers if publishes else self._followers
        client = self._rng.choice(pool)
        away = self._rng.uniform(0.0, MAX_DISCONNECT_SECONDS)
        if client.ready:
            self._broken += 1
            client.disconnect()
            task = asyncio.create_task(self._reconnect(client, away))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _reconnect(self, client: Publisher | Subscriber, away: float) -> None:
        await asyncio.sleep(away)
        try:
            async with asyncio.timeout(LOST_AFTER):
                await client.connect(self._registry.session_port)
        except (OSError, TimeoutError) as error:
            self._failed(f"{type(client).__name__} could not reconnect: {error!r}")

    async def _round_trips(self) -> None:
        answered = asyncio.Event()

        def on_message(_: WebSocket, __: bytes) -> None:
            self._trips.append(time.perf_counter() - sent)
            answered.set()

        socket = await connect(self._bare.port, on_message)
        frame = masked(b"P" + bytes(200))
        try:
            while True:
                answered.clear()
                sent = time.perf_counter()
                socket.write(frame)
                await answered.wait()
                await asyncio.sleep(ROUND_TRIP)
        finally:
            socket.close()

    def _check_for_failures(self) -> None:
        self._change_log.mark_overdue_as_lost(time.perf_counter())
        clients: list[Publisher | Subscriber] = [*self._publishers, *self._followers]
        for client in clients:
            if client.connection_error:
                self._failed(f"{type(client).__name__} was disconnected: {client.connection_error}")

    def _sample_memory(self) -> None:
        self._memory.append(machine.resident_mib(self._registry.pid))

    def _failed(self, why: str) -> None:
        self.failures.append(why)

    async def _settle(self) -> None:
        if self._tasks:
            await asyncio.gather(*self._tasks)
        until = time.monotonic() + 2 * LOST_AFTER
        while not self._change_log.quiet and time.monotonic() < until:
            await asyncio.sleep(0.05)
            self._change_log.mark_overdue_as_lost(time.perf_counter())
        for follower in self._followers:
            self._differing += await follower.compare()

    def _findings(self, metrics: _Metrics, *, busy: float, took: float, silence: float) -> Findings:
        expired = metrics.sum("rollbook_expirations_total")
        closed = metrics.sum("rollbook_sessions_closed_total")
        latencies = self._change_log.latencies
        fifth = max(1, len(self._memory) // 5)
        before = statistics.median(self._memory[2 * fifth : 3 * fifth] or self._memory)
        after = statistics.median(self._memory[-fifth:])
        pushes = sum(f.pushes for f in self._followers)
        p99 = percentile(latencies, 0.99)
        promises = {
            "no false expiry": expired == 0 or silence >= UNHEALTHY_AFTER,
            "no lost push": not self._change_log.lost and bool(latencies),
            "every list equals the registry's": self._differing == 0,
            "no session ended by the registry": closed == 0,
            "nothing else went wrong": not self.failures,
            "flat memory": after <= before * (1 + MAX_GROWTH),
            "p99 of pushes under 20 ms": p99 < MAX_PUSH_P99,
        }
        rows = [
            Row(
                name=f"push, {name}",
                unit="ms",
                ours=Spread((percentile(latencies, share) * 1000,)),
                limit=Spread((percentile(self._trips, share) * 1000,)),
            )
            for name, share in (("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999), ("the longest", 1.0))
        ]
        figures = (
            ("changes", "/s", self._changed / took),
            ("pushes", "/s", pushes / took),
            ("sessions broken and back", "/s", self._broken / took),
            ("registry's core busy", "%", busy * 100),
            ("memory, third fifth of the time", "MiB", before),
            ("memory, last fifth", "MiB", after),
            ("expirations", "", expired),
            ("lost pushes", "", len(self._change_log.lost)),
            ("lists that differed at the end", "", self._differing),
            ("longest silence of a client", "s", silence),
            ("lateness of the load, p99", "ms", percentile(self._schedule.lateness, 0.99) * 1000),
        )
        rows += [Row(name=n, unit=u, ours=Spread((float(v),)), limit=None) for n, u, v in figures]
        return Findings(
            result=Result(
                rows=rows,
                limit="200-byte responses from a bare aiohttp WebSocket that shares the registry's core",
                notes=[
                    f"{took:.0f} s; {self._plan}",
                    f"memory over time, in MiB: {', '.join(f'{m:.0f}' for m in self._memory)}",
                ],
            ),
            promises=promises,
            failures=[*self._change_log.lost[:10], *self.failures[:10]],
        )


def _key(entry: Entry) -> InstanceKey:
    return format_instance_key(ip=entry.ip, port=entry.port, cluster=entry.cluster, owner=entry.owner)


class _Metrics:
    def __init__(self, text: str) -> None:
        self._lines = text.splitlines()

    def sum(self, name: str) -> float:
        found = (re.fullmatch(rf"{name}(?:\{{.*\}})? (\S+)", line) for line in self._lines)
        return sum(float(match[1]) for match in found if match)


async def soak(plan: Plan) -> Findings:
    with Registry({"ROLLBOOK_MAX_EVENTS": str(EVENTS)}) as registry, BaselineServer() as bare:
        return await Soak(plan, registry, bare).run()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.soak", description=__doc__)
    parser.add_argument("--seconds", type=float, default=Plan.seconds, help="duration of the test")
    parser.add_argument("--scale", type=float, default=1.0, help="scale factor for the fleet and its load")
    parser.add_argument("--seed", type=int, default=None, help="seed for the changes (default: random)")
    parser.add_argument("--profile", action="store_true", help="profile the registry during the run")
    parser.add_argument("--out", type=Path, default=None, help="path of the JSON result file")
    parser.add_argument(
        "--churn", action="store_true", help="check that memory levels off while names keep changing"
    )
    given = parser.parse_args()
    if given.seconds <= 0 or not 0 < given.scale <= 10:
        parser.error("--seconds and --scale must be positive, and --scale must be at most 10")
    if given.churn and (given.seconds != Plan.seconds or given.seed is not None):
        parser.error("--seconds and --seed do not apply to --churn, which runs a fixed list of operations")
    name = "soak_churn" if given.churn else "soak"
    out = process.ROOT / "build" / "benchmarks"
    if given.profile:
        process.profile_directory = out / "profile" / name
    watch = machine.BackgroundLoad()
    plan: Plan | churn.Plan
    if given.churn:
        plan = churn.Plan(pods=max(10, round(churn.Plan.pods * given.scale)))
        try:
            findings = uvloop.run(churn.run(plan))
        except process.Skipped as reason:
            sys.exit(f"cannot run the test: {reason}")
    else:
        machine.pin_load()
        seed = random.SystemRandom().randrange(2**32) if given.seed is None else given.seed
        plan = Plan(seconds=given.seconds, seed=seed).scaled(given.scale)
        print(f"soaking for {plan.seconds:g} s, seed {seed}", flush=True)
        findings = uvloop.run(soak(plan))
    others = watch.others()
    print(report.table(name, findings.result, others))
    for failure in findings.failures:
        print(f"! {failure}")
    for promise, kept in findings.promises.items():
        print(f"{'passed' if kept else 'FAILED'}  {promise}")
    path = given.out or out / f"{name}.json"
    report.save(path, name, findings.result, watch=watch, others=others, options=plan)
    document = json.loads(path.read_text()) | {"promises": findings.promises, "failures": findings.failures}
    path.write_text(json.dumps(document, indent=2) + "\n")
    sys.exit(0 if all(findings.promises.values()) else 1)


if __name__ == "__main__":
    main()

"""The time from starting a process until its first successful response."""

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import Callable
from typing import Final

from benchmarks.clients.http_load import get
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer, Process, Registry, Sidecar
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.registry.session_beats import Publisher

ROUNDS: Final = 8
SNAPSHOT_ROUNDS: Final = 3
INSTANCES: Final = 100_000
SESSIONS: Final = 1000
INTERVAL: Final = 0.001
"""Seconds between readiness checks."""

UNUSED_PORT: Final = 9
"""No registry listens on this port. The sidecar does not need one to start."""


def _time_until_ready(make: Callable[[], Process]) -> float:
    process = make()
    began = time.perf_counter()
    try:
        process.start()
        process.wait_ready(INTERVAL)
        return (time.perf_counter() - began) * 1000
    finally:
        process.stop()


def _time_until_exit(*command: str) -> float:
    process = Process(*command, name="python")
    began = time.perf_counter()
    try:
        process.start()
        if process.wait():
            raise RuntimeError(f"{command} failed")
        return (time.perf_counter() - began) * 1000
    finally:
        process.stop()


def _python(code: str) -> float:
    return _time_until_exit(sys.executable, "-c", code)


async def _time_start_from_snapshot() -> Spread:
    """Save a large catalog, and restart the registry repeatedly."""
    registry = Registry(sample_instances.LONG_TIMEOUTS)
    with contextlib.ExitStack() as stack:
        stack.callback(registry.stop)
        registry.start()
        registry.wait_ready()
        publishers = [Publisher(n, INSTANCES // SESSIONS, 1) for n in range(SESSIONS)]
        for publisher in publishers:
            await publisher.set_up(registry.session_port)
        for publisher in publishers:
            publisher.close()
        took = []
        for _ in range(SNAPSHOT_ROUNDS):
            registry.stop_and_keep_data()  # saves a snapshot of the catalog
            began = time.perf_counter()
            registry.start()
            await asyncio.to_thread(registry.wait_ready, INTERVAL)
            took.append((time.perf_counter() - began) * 1000)
            counted = json.loads(get(registry.port, "/namespaces"))["namespaces"][0]["instances"]
            if counted != INSTANCES:
                raise RuntimeError(f"only {counted} of {INSTANCES} instances were restored")
    return Spread(tuple(took))


async def run(options: Options) -> Result:
    del options  # the number of rounds is fixed
    subjects: dict[str, Callable[[], float]] = {
        "bare": lambda: _time_until_ready(BaselineServer),
        "pass": lambda: _python("pass"),
        "aiohttp": lambda: _python("import aiohttp"),
        "registry": lambda: _time_until_ready(Registry),
        "sidecar": lambda: _time_until_ready(lambda: Sidecar(UNUSED_PORT)),
        "sdk": lambda: _python("from rollbook import Client"),
        "msgspec": lambda: _python("import msgspec"),
        "vocabulary": lambda: _python("import rollbook"),
    }
    found: dict[str, list[float]] = {name: [] for name in subjects}
    for n in range(ROUNDS + 1):
        for name, measure in subjects.items():
            took = await asyncio.to_thread(measure)
            if n:  # the first start compiles modules and fills the page cache
                found[name].append(took)
    spreads = {name: Spread(tuple(values)) for name, values in found.items()}
    spreads["full"] = await _time_start_from_snapshot()

    def row(name: str, ours: str, limit: str) -> Row:
        return Row(name=name, unit="ms", ours=spreads[ours], limit=spreads[limit])

    return Result(
        rows=[
            row("registry: until /readyz answers (limit: bare server)", "registry", "bare"),
            row("registry with a snapshot of 100,000 instances (limit: bare server)", "full", "bare"),
            row("sidecar: until /healthz answers (limit: bare server)", "sidecar", "bare"),
            row("from rollbook import Client (limit: import aiohttp)", "sdk", "aiohttp"),
            row("import rollbook (limit: import msgspec)", "vocabulary", "msgspec"),
            row("bare server until it answers (limit: python -c pass)", "bare", "pass"),
        ],
        limit="named in each row",
        notes=[
            (
                f"{ROUNDS} interleaved starts after one warm-up, or {SNAPSHOT_ROUNDS} with a "
                f"snapshot of {INSTANCES:,} instances in {SESSIONS:,} leases; the sidecar runs "
                "without a registry"
            )
        ],
    )

"""Health checks per second, compared with a loop that only opens connections.

Every instance is always due, so the checker runs at its concurrency limit. The measurement includes
scheduling, evaluating results, and updating metrics.
"""

import asyncio
import collections
import contextlib
import random
import time
from collections.abc import AsyncIterator
from typing import Final, Protocol

from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer
from benchmarks.harness.report import Result, Row, Spread
from rollbook.model import Entry
from rollbook.model.records import Check
from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.program import logs
from rollbook_registry.discovery.checks.checker import ActiveHealthChecker
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome
from rollbook_registry.discovery.checks.metrics import CheckMetrics
from rollbook_registry.discovery.checks.probes import Prober
from rollbook_registry.runtime.metrics import MetricsRegistry

CONCURRENCY: Final = 100
"""The registry's default number of concurrent checks, which the baseline also uses."""

INSTANCES: Final = 1000

CHECK_INTERVAL: Final = 1e-6
"""An interval so short that every instance is always due."""


class _Side(Protocol):
    def __call__(
        self, kind: str, port: int, done: collections.Counter[str]
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Run checks until the context exits, and count their outcomes in ``done``."""


class _Meter(CheckMetrics):
    """Counts check outcomes for the benchmark, in addition to updating the registry's metrics."""

    def __init__(self, done: collections.Counter[str]) -> None:
        super().__init__(MetricsRegistry())
        self._done = done

    def record_check_result(self, kind: str, finding: ProbeOutcome | str, seconds: float) -> None:
        super().record_check_result(kind, finding, seconds)
        self._done[finding] += 1


@contextlib.asynccontextmanager
async def _running(task: asyncio.Task[None]) -> AsyncIterator[None]:
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


@contextlib.asynccontextmanager
async def _run_checker(kind: str, port: int, done: collections.Counter[str]) -> AsyncIterator[None]:
    check = Check(type=kind, port=port, interval=CHECK_INTERVAL, timeout=5.0)  # type: ignore[arg-type]  # tcp or http
    with Prober(AddressFilter(allow=("127.0.0.0/8",))) as probes:
        checker = ActiveHealthChecker(
            default=check,
            probe=probes.probe_target,
            report=lambda _: None,
            metrics=_Meter(done),
            clock=time.monotonic,
            rng=random.random,
            concurrency=CONCURRENCY,
            first_rate=1e9,
        )
        for n in range(INSTANCES):
            entry = Entry(service="db", ip="127.0.0.1", port=n + 1, ephemeral=False)
            checker.configure_check(entry.ref, entry, None)
        async with _running(asyncio.create_task(checker.run_checks())):
            yield


@contextlib.asynccontextmanager
async def _run_baseline(kind: str, port: int, done: collections.Counter[str]) -> AsyncIterator[None]:
    request = f"GET / HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n".encode()

    async def work() -> None:
        while True:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            if kind == "http":
                writer.write(request)
                assert (await reader.readline()).startswith(b"HTTP/1.1 200")
            writer.close()
            done["passed"] += 1

    async def all_work() -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CONCURRENCY):
                tasks.create_task(work())

    async with _running(asyncio.create_task(all_work())):
        yield


async def _measure(side: _Side, kind: str, port: int, options: Options) -> tuple[float, float]:
    """Return the checks per wall-clock second and per CPU second."""
    done: collections.Counter[str] = collections.Counter()
    async with side(kind, port, done):
        await asyncio.sleep(options.warm_up)
        before, began, used = done["passed"], time.perf_counter(), time.process_time()
        await asyncio.sleep(options.seconds)
        made = done["passed"] - before
        took, used = time.perf_counter() - began, time.process_time() - used
    if set(done) != {"passed"}:
        raise RuntimeError(f"not every check passed: {dict(done)}")
    return made / took, made / used


async def _row(kind: str, port: int, options: Options) -> Row:
    ours: list[tuple[float, float]] = []
    limit: list[tuple[float, float]] = []
    for n in range(options.rounds + 1):
        for side, found in ((_run_checker, ours), (_run_baseline, limit)):
            measured = await _measure(side, kind, port, options)
            if n:  # the first round warms up
                found.append(measured)
    return Row(
        name=f"{kind} checks",
        unit="/s",
        ours=Spread(tuple(rate for rate, _ in ours)),
        limit=Spread(tuple(rate for rate, _ in limit)),
        more={
            "x limit per CPU s": Spread(tuple(a / b for (_, a), (_, b) in zip(ours, limit, strict=True))),
        },
    )


async def run(options: Options) -> Result:
    logs.configure_logging(
        "warning", "json"
    )  # the checker runs in this process, whose logging is not configured
    with BaselineServer() as server:
        rows = [await _row(kind, server.port, options) for kind in ("tcp", "http")]
    return Result(
        rows=rows,
        limit=(
            "a loop that opens and closes asyncio streams at the same concurrency; for HTTP, "
            "it also sends a request and reads one line"
        ),
        notes=[
            f"{INSTANCES} instances that are always due, with at most {CONCURRENCY} checks in flight",
            "all checks target one bare aiohttp server on loopback; both sides use uvloop",
        ],
    )

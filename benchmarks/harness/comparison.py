"""Measures Rollbook and its baseline in interleaved rounds, so that background noise affects both."""

import asyncio
import dataclasses
import time
from collections.abc import Callable
from typing import Final, Protocol

from benchmarks.harness.report import Row, Spread, spread

WARM_UP_SECONDS: Final = 0.5
"""The duration of each side's first round, whose result is discarded."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
    """The duration and size of a benchmark run.

    Attributes:
        rounds: The number of rounds for Rollbook and for its baseline.
        seconds: The duration of each round.
        warm_up: Seconds of unmeasured load before each round.
        scale: The fraction of each limit that the capacity benchmarks fill.
    """

    rounds: int = 4
    seconds: float = 1.2
    warm_up: float = 0.2
    scale: float = 1.0


class Load(Protocol):
    """A load generator that tries to saturate a server."""

    async def start(self) -> None:
        pass

    def done(self) -> int:
        """Return the number of responses so far."""

    async def stop(self) -> None:
        pass


class Server(Protocol):
    """The server under load: one process or several."""

    @property
    def cpu_seconds(self) -> float | None:
        pass

    def reset_profile(self) -> None:
        """Discard the samples collected so far, if profiling is enabled."""


@dataclasses.dataclass(frozen=True)
class Side:
    """A server, and a factory that creates a load generator for each round."""

    process: Server
    load: Callable[[], Load]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Round:
    """Responses per second, and the fraction of a core used by the server and by the load generator."""

    rate: float
    server_busy: float | None
    load_busy: float


async def measure_round(side: Side, options: Options, times: int = 1) -> Round:
    load = side.load()
    await load.start()
    try:
        await asyncio.sleep(options.warm_up)
        side.process.reset_profile()
        done, began = load.done(), time.perf_counter()
        used, own = side.process.cpu_seconds, time.process_time()
        await asyncio.sleep(options.seconds)
        done, took = load.done() - done, time.perf_counter() - began
        after, own = side.process.cpu_seconds, time.process_time() - own
    finally:
        await load.stop()
    return Round(
        rate=done * times / took,
        server_busy=None if used is None or after is None else (after - used) / took,
        load_busy=own / took,
    )


async def compare(name: str, ours: Side, limit: Side, options: Options, *, times: int = 1) -> Row:
    """Measure the throughput of both sides in interleaved rounds, after a short warm-up.

    Args:
        name: The name of the result row.
        ours: Rollbook.
        limit: The baseline.
        options: The number and duration of the rounds.
        times: The number of operations that each response represents.
    """
    found: dict[Side, list[Round]] = {ours: [], limit: []}
    for side in found:
        await measure_round(side, dataclasses.replace(options, seconds=WARM_UP_SECONDS), times)
    for _ in range(options.rounds):
        for side, measured in found.items():
            measured.append(await measure_round(side, options, times))
    a, b = found[ours], found[limit]
    return Row(
        name=name,
        unit="/s",
        ours=Spread(tuple(r.rate for r in a)),
        limit=Spread(tuple(r.rate for r in b)),
        more={
            "x limit per CPU s": spread(
                [
                    (x.rate / x.server_busy) / (y.rate / y.server_busy)
                    for x, y in zip(a, b, strict=True)
                    if x.server_busy and y.server_busy
                ]
            ),
            "server µs each": spread([1e6 * r.server_busy / r.rate for r in a if r.server_busy and r.rate]),
            "server busy": spread([r.server_busy for r in a if r.server_busy is not None]),
            "load busy": spread([r.load_busy for r in a]),
            "limit busy": spread([r.server_busy for r in b if r.server_busy is not None]),
            "load at limit": spread([r.load_busy for r in b]),
        },
    )

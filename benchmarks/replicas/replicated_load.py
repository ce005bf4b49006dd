"""The throughput of HTTP heartbeats, registrations, and lookups with three replicas and with one.

Both setups receive the same load, with the connections divided among the replicas. All processes share one
core, so the difference is the cost of replication. With a core each, the replicas would handle three times as
many requests.
"""

import itertools
from collections.abc import Iterator
from typing import Final

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad, request
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Load, Options, Side, compare
from benchmarks.harness.process import Registry
from benchmarks.harness.replicas import COUNT, Replicas
from benchmarks.harness.report import Result, Row

INSTANCES: Final = 1000
POOL_SIZE: Final = CONNECTIONS // COUNT
"""The number of connections to each replica."""


class CombinedLoad:
    """Combines the load generators of several replicas."""

    def __init__(self, loads: list[HttpLoad]) -> None:
        self._loads = loads

    async def start(self) -> None:
        for load in self._loads:
            await load.start()

    def done(self) -> int:
        """Return the total number of responses so far."""
        return sum(load.done() for load in self._loads)

    async def stop(self) -> None:
        for load in self._loads:
            await load.stop()


async def run(options: Options) -> Result:
    heartbeats = [sample_instances.heartbeat(n) for n in range(INSTANCES)]
    with (
        Replicas(sample_instances.LONG_TIMEOUTS) as replicas,
        Registry(sample_instances.LONG_TIMEOUTS) as alone,
    ):
        await sample_instances.register(replicas.all[0].port, range(INSTANCES))
        await sample_instances.register(alone.port, range(INSTANCES))

        async def row(name: str, ours: Iterator[bytes], limit: Iterator[bytes], status: int) -> Row:
            def three() -> Load:
                return CombinedLoad(
                    [HttpLoad(r.port, ours, status, connections=POOL_SIZE) for r in replicas.all]
                )

            def one() -> Load:
                return HttpLoad(alone.port, limit, status, connections=COUNT * POOL_SIZE)

            return await compare(name, Side(replicas, three), Side(alone, one), options)

        lists = [request("GET", "/services/orders-1")]
        # Each side has its own counter, so every request registers a new instance.
        new, same = (map(sample_instances.registration, itertools.count(INSTANCES)) for _ in range(2))
        rows = [
            await row("beats", itertools.cycle(heartbeats), itertools.cycle(heartbeats), 202),
            await row("lists of 10", itertools.cycle(lists), itertools.cycle(lists), 200),
            await row("registrations", new, same, 201),
        ]
    return Result(
        rows=rows,
        limit="a standalone registry on the same core",
        notes=[
            f"{COUNT * POOL_SIZE} connections across {COUNT} replicas, with one request in flight each",
            "heartbeats are forwarded to the replica that owns the instance",
        ],
    )

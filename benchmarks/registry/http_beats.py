"""The throughput of HTTP heartbeats (``PUT .../beat``) for 1,000 instances over keep-alive connections."""

import itertools

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Result

INSTANCES = 1000


async def run(options: Options) -> Result:
    heartbeats = [sample_instances.heartbeat(n) for n in range(INSTANCES)]
    with Registry(sample_instances.LONG_TIMEOUTS) as registry, BaselineServer() as bare:
        await sample_instances.register(registry.port, range(INSTANCES))
        row = await compare(
            "light beats",
            Side(registry, lambda: HttpLoad(registry.port, itertools.cycle(heartbeats), 202)),
            Side(bare, lambda: HttpLoad(bare.port, itertools.cycle(heartbeats), 202)),
            options,
        )
    return Result(
        rows=[row],
        limit="a bare aiohttp server that returns an empty 202 response",
        notes=[
            (
                f"{CONNECTIONS} connections with one request in flight each, cycling through "
                f"{INSTANCES} instances"
            )
        ],
    )

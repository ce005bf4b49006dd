"""The throughput of registry lookups (``GET /services/{service}``) with 10 and 100 instances."""

import itertools

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad, get, request
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Result, Row

SIZES = (10, 100)


async def run(options: Options) -> Result:
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        rows = [await _row(registry, size, options) for size in SIZES]
    return Result(
        rows=rows,
        limit="a bare aiohttp server that returns precomputed responses of the same size",
        notes=[f"{CONNECTIONS} connections with one request in flight each; the instances do not change"],
    )


async def _row(registry: Registry, size: int, options: Options) -> Row:
    path = f"/services/of-{size}"
    await sample_instances.register(registry.port, range(size), f"of-{size}")
    answer = get(registry.port, path)
    requests = itertools.cycle([request("GET", path)])
    with BaselineServer(list=len(answer)) as bare:
        return await compare(
            f"list of {size} ({len(answer):,} bytes)",
            Side(registry, lambda: HttpLoad(registry.port, requests)),
            Side(bare, lambda: HttpLoad(bare.port, requests)),
            options,
        )

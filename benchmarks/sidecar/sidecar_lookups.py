"""The throughput of sidecar lookups (``GET /services/{service}`` and ``/pick``)."""

import itertools

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad, get, request
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import BaselineServer, Registry, Sidecar
from benchmarks.harness.report import Result, Row

SIZES = (10, 100)


async def run(options: Options) -> Result:
    with Registry(sample_instances.LONG_TIMEOUTS) as registry, Sidecar(registry.session_port) as sidecar:
        rows = []
        for size in SIZES:
            service = f"of-{size}"
            await sample_instances.register(registry.port, range(size), service)
            rows.append(await _row(sidecar, f"/services/{service}", f"list of {size}", options))
        rows += [
            await _row(sidecar, f"/services/of-{size}/pick", f"pick of {size}", options) for size in SIZES
        ]
    return Result(
        rows=rows,
        limit="a bare aiohttp server that returns precomputed responses of the same size",
        notes=[f"{CONNECTIONS} connections with one request in flight each; the instances do not change"],
    )


async def _row(sidecar: Sidecar, path: str, name: str, options: Options) -> Row:
    answer = get(sidecar.port, path)
    requests = itertools.cycle([request("GET", path)])
    with BaselineServer(list=len(answer), pick=len(answer)) as bare:
        return await compare(
            f"{name} ({len(answer):,} bytes)",
            Side(sidecar, lambda: HttpLoad(sidecar.port, requests)),
            Side(bare, lambda: HttpLoad(bare.port, requests)),
            options,
        )

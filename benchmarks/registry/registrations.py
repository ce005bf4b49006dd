"""The throughput of HTTP registrations (``POST .../instances``), with ten instances per service."""

import itertools
import json

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad, get
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Result


async def run(options: Options) -> Result:
    # All rounds share the generator, so every request registers a new instance.
    fresh = (sample_instances.registration(n) for n in itertools.count(1))
    same = (sample_instances.registration(n) for n in itertools.count(1))
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        await sample_instances.register(registry.port, range(1))
        instance = json.loads(get(registry.port, "/services/orders-0"))["instances"][0]
        size = len(json.dumps({"instance": instance, "term": 1}, separators=(",", ":")))
        with BaselineServer(register=size) as bare:
            row = await compare(
                "registrations",
                Side(registry, lambda: HttpLoad(registry.port, fresh, 201)),
                Side(bare, lambda: HttpLoad(bare.port, same, 201)),
                options,
            )
    return Result(
        rows=[row],
        limit=(
            "a bare aiohttp server that reads each body and returns a precomputed response of the same size"
        ),
        notes=[
            (
                f"{CONNECTIONS} connections with one request in flight each; all instances are "
                "new; no subscribers"
            )
        ],
    )

"""Push across replicas: the time from a registration at one of three until another's subscribers have it.

It is measured like :mod:`benchmarks.registry.push_latency`. All three replicas share one core. The limit is
two bare servers: the first gets a frame of the same size and broadcasts as many bytes to the second, which
forwards them to as many WebSockets.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from benchmarks.harness import sample_instances
from benchmarks.harness.process import Bare
from benchmarks.harness.replicas import COUNT, Replicas
from benchmarks.harness.report import Result
from benchmarks.registry.push_latency import BarePush, Push, measure, sizes_of_a_change

if TYPE_CHECKING:
    from benchmarks.harness.comparison import Options
    from benchmarks.harness.report import Row

SUBSCRIBERS: Final = (1, 100)
CHANGES: Final = 1000


async def run(options: Options) -> Result:
    rows: list[Row] = []
    sizes = sizes_of_a_change()
    for subscribers in SUBSCRIBERS:
        with Replicas(sample_instances.LONG) as replicas, Bare() as first, Bare(follow=first.port) as second:
            one, other, _ = replicas.all
            ours, limit = Push(), BarePush(**sizes)
            await ours.connect(other.session_port, subscribers, publisher=one.session_port)
            await limit.connect(second.port, subscribers, publisher=first.port)
            one.profile_from_here()
            other.profile_from_here()
            rows += await measure(ours, limit, subscribers, CHANGES, options)
            ours.close()
            limit.close()
    return Result(
        rows=rows,
        limit="two bare aiohttp servers, of which the second passes on what the first broadcasts",
        notes=[
            (
                f"{CHANGES} changes, one at a time; {COUNT} replicas on one core, the publisher at one, all "
                "subscribers at another"
            )
        ],
    )

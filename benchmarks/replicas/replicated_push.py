"""The time from a registration on one replica until it reaches the subscribers on another.

The method is the same as in :mod:`benchmarks.registry.push_latency`, with three replicas on one core. The
baseline is a pair of minimal servers in which the second relays the broadcasts of the first. It uses the same
frame sizes and number of WebSockets.
"""

from typing import Final

from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer
from benchmarks.harness.replicas import COUNT, Replicas
from benchmarks.harness.report import Result, Row
from benchmarks.registry.push_latency import BaselinePush, Push, estimate_frame_sizes, measure

SUBSCRIBERS: Final = (1, 100)
CHANGES: Final = 1000


async def run(options: Options) -> Result:
    rows: list[Row] = []
    sizes = estimate_frame_sizes()
    for subscribers in SUBSCRIBERS:
        with (
            Replicas(sample_instances.LONG_TIMEOUTS) as replicas,
            BaselineServer() as first,
            BaselineServer(follow=first.port) as second,
        ):
            one, other, _ = replicas.all
            ours, limit = Push(), BaselinePush(**sizes)
            await ours.connect(other.session_port, subscribers, publisher=one.session_port)
            await limit.connect(second.port, subscribers, publisher=first.port)
            one.reset_profile()
            other.reset_profile()
            rows += await measure(ours, limit, subscribers, CHANGES, options)
            ours.close()
            limit.close()
    return Result(
        rows=rows,
        limit="two bare aiohttp servers, where the second relays the broadcasts of the first",
        notes=[
            (
                f"{CHANGES} sequential changes; {COUNT} replicas share one core; the publisher "
                "connects to one replica and all subscribers to another"
            )
        ],
    )

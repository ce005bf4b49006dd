"""Simulated response times for each load-balancing strategy.

Four callers, each with its own balancer, send requests at random times to ten instances that process one
request at a time. Time is simulated, so the results do not depend on the machine. The baseline is an ideal
balancer that knows every instance's queue and speed.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Final, NamedTuple

from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread
from rollbook import balance
from rollbook.model import Instance
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import InstanceKey

CALLERS: Final = 4
USERS: Final = 50
SECONDS: Final = 30.0


class Scenario(NamedTuple):
    times: tuple[float, ...]
    rate: float


QUEUE_SCENARIOS: Final = {
    "all alike": Scenario((0.01,) * 10, 700),
    "one takes 5 times as long": Scenario((0.05, *(0.01,) * 9), 550),
    "half take 3 times as long": Scenario((0.03,) * 5 + (0.01,) * 5, 400),
}


def simulate_response_times(
    scenario: Scenario, strategy: str, *, seed: int, seconds: float = SECONDS
) -> list[float]:
    now = 0.0
    rng = random.Random(seed)
    instances = tuple(
        Instance(key=InstanceKey(str(n)), ip=f"10.0.0.{n}", port=80) for n in range(len(scenario.times))
    )
    free = [0.0] * len(instances)
    callers = [_caller(strategy, random.Random(rng.random()), lambda: now) for _ in range(CALLERS)]
    serial = itertools.count()
    coming: list[tuple[float, int, int, InstanceKey | None, float]] = []
    at = 0.0
    while (at := at + rng.expovariate(scenario.rate)) < seconds:
        coming.append((at, next(serial), rng.randrange(CALLERS), None, at))
    took = []
    while coming:
        now, _, caller, key, began = heapq.heappop(coming)
        balancer, feedback = callers[caller]
        if key is not None:
            feedback.ended(key, now - began)
            took.append(now - began)
            continue
        user = f"user-{rng.randrange(USERS)}"
        if strategy:
            chosen = balancer.pick(instances, instances, user)
            place = 0 if chosen is None else int(chosen.key)
        else:
            place = min(range(len(free)), key=lambda n: max(now, free[n]) + scenario.times[n])
        key = instances[place].key
        feedback.begun(key)
        free[place] = max(now, free[place]) + rng.expovariate(1 / scenario.times[place])
        heapq.heappush(coming, (free[place], next(serial), caller, key, now))
    return sorted(took)


def _caller(
    strategy: str, rng: random.Random, clock: Callable[[], float]
) -> tuple[balance.Balancer, balance.Feedback]:
    feedback = balance.Feedback(clock, balance.Outliers())
    context = balance.Surroundings(rng, clock, feedback)
    return balance.Balancer(context, Balancing(strategy=strategy or None)), feedback


def _p99_ms(took: list[float]) -> float:
    return 1000 * took[int(0.99 * len(took))]


async def run(options: Options) -> Result:
    rows = []
    for title, scenario in QUEUE_SCENARIOS.items():
        best = [simulate_response_times(scenario, "", seed=seed) for seed in range(options.rounds)]
        for name in balance.STRATEGIES:
            found = [simulate_response_times(scenario, name, seed=seed) for seed in range(options.rounds)]
            rows.append(
                Row(
                    name=f"{title}: {name}",
                    unit="ms",
                    ours=Spread(tuple(_p99_ms(took) for took in found)),
                    limit=Spread(tuple(_p99_ms(took) for took in best)),
                )
            )
    return Result(
        rows=rows,
        limit="an ideal balancer that knows every instance's queue and speed",
        notes=[f"99th percentile response time; {SECONDS:g} simulated seconds per round"],
        steady=True,
    )

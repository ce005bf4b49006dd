"""Simulated response times of each strategy.

Four callers with a balancer each send requests at random moments to ten instances, which process one request
at a time. Time is simulated, so the figures don't depend on the machine. The limit is a caller that knows all
queues and speeds.
"""

from __future__ import annotations

import heapq
import itertools
import random
from typing import TYPE_CHECKING, Final, NamedTuple

from benchmarks.harness.report import Result, Row, Spread
from rollbook import balance
from rollbook.model import Instance
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import InstanceKey

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.harness.comparison import Options

CALLERS: Final = 4
USERS: Final = 50
SECONDS: Final = 30.0


class Scene(NamedTuple):
    times: tuple[float, ...]
    rate: float


SCENES: Final = {
    "all alike": Scene((0.01,) * 10, 700),
    "one takes 5 times as long": Scene((0.05, *(0.01,) * 9), 550),
    "half take 3 times as long": Scene((0.03,) * 5 + (0.01,) * 5, 400),
}


def waits(scene: Scene, strategy: str, *, seed: int, seconds: float = SECONDS) -> list[float]:
    now = 0.0
    rng = random.Random(seed)
    instances = tuple(
        Instance(key=InstanceKey(str(n)), ip=f"10.0.0.{n}", port=80) for n in range(len(scene.times))
    )
    free = [0.0] * len(instances)
    callers = [_caller(strategy, random.Random(rng.random()), lambda: now) for _ in range(CALLERS)]
    serial = itertools.count()
    coming: list[tuple[float, int, int, InstanceKey | None, float]] = []
    at = 0.0
    while (at := at + rng.expovariate(scene.rate)) < seconds:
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
            place = min(range(len(free)), key=lambda n: max(now, free[n]) + scene.times[n])
        key = instances[place].key
        feedback.begun(key)
        free[place] = max(now, free[place]) + rng.expovariate(1 / scene.times[place])
        heapq.heappush(coming, (free[place], next(serial), caller, key, now))
    return sorted(took)


def _caller(
    strategy: str, rng: random.Random, clock: Callable[[], float]
) -> tuple[balance.Balancer, balance.Feedback]:
    feedback = balance.Feedback(clock, balance.Outliers())
    context = balance.Surroundings(rng, clock, feedback)
    return balance.Balancer(context, Balancing(strategy=strategy or None)), feedback


def _slowest(took: list[float]) -> float:
    return 1000 * took[int(0.99 * len(took))]


async def run(options: Options) -> Result:
    rows = []
    for title, scene in SCENES.items():
        best = [waits(scene, "", seed=seed) for seed in range(options.rounds)]
        for name in balance.STRATEGIES:
            found = [waits(scene, name, seed=seed) for seed in range(options.rounds)]
            rows.append(
                Row(
                    name=f"{title}: {name}",
                    unit="ms",
                    ours=Spread(tuple(_slowest(took) for took in found)),
                    limit=Spread(tuple(_slowest(took) for took in best)),
                )
            )
    return Result(
        rows=rows,
        limit="a choice that knows all queues",
        notes=[f"what 99 % of the requests take at most; {SECONDS:g} simulated seconds a round"],
        steady=True,
    )

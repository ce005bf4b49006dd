"""Picks per CPU second for each load-balancing strategy of the SDK and the sidecar.

The lists have 10, 100, and 1,000 instances with different weights. For load-aware strategies, the time
includes reporting the start and end of each request. The baseline is ``random.choice``.

In the "after a change" rows, one weight changes before every pick, and the baseline is copying the list.
"""

import functools
import itertools
import random
import time
from collections.abc import Callable
from typing import Final

from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread
from rollbook import balance
from rollbook.model import Instance
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import format_instance_key

SIZES: Final = (10, 100, 1_000)
CALLS: Final = 20_000
CHANGES: Final = 100
LOAD_AWARE_STRATEGIES: Final = {
    "least-connections",
    "power-of-two-choices",
    "consistent-hash",
    "response-time",
}


def _instance(n: int, weight: float) -> Instance:
    ip = sample_instances.address(n)
    key = format_instance_key(ip=ip, port=sample_instances.PORT, cluster="DEFAULT")
    return Instance(key=key, ip=ip, port=sample_instances.PORT, weight=weight)


def _list(size: int) -> tuple[Instance, ...]:
    return tuple(_instance(n, 1.0 + n % 7) for n in range(size))


def _rate(call: Callable[[], object], calls: int) -> float:
    began = time.process_time()
    for _ in range(calls):
        call()
    return calls / (time.process_time() - began)


def _balancer(name: str) -> tuple[balance.Balancer, balance.Feedback]:
    feedback = balance.Feedback(time.monotonic, balance.Outliers())
    context = balance.Surroundings(random.Random(1), time.monotonic, feedback)
    return balance.Balancer(context, Balancing(strategy=name)), feedback


def _picks(name: str, instances: tuple[Instance, ...]) -> tuple[float, float]:
    balancer, feedback = _balancer(name)
    keys = itertools.cycle([f"user-{n}" for n in range(1000)])

    def pick_only() -> None:
        balancer.pick(instances, instances)

    def pick_and_report() -> None:
        chosen = balancer.pick(instances, instances, next(keys))
        if chosen is not None:
            feedback.begun(chosen.key)
            feedback.ended(chosen.key, 0.01)

    pick = pick_and_report if name in LOAD_AWARE_STRATEGIES else pick_only
    pick()
    choice = random.Random(1).choice
    return _rate(pick, CALLS), _rate(lambda: choice(instances), CALLS)


def _changing(name: str, instances: tuple[Instance, ...]) -> tuple[float, float]:
    balancer, _ = _balancer(name)
    lists = itertools.cycle([instances, (*instances[1:], _instance(0, 3.0))])

    def pick() -> None:
        listed = next(lists)
        balancer.pick(listed, listed, "user-1")

    pick()
    return _rate(pick, CHANGES), _rate(lambda: list(next(lists)), CHANGES)


async def run(options: Options) -> Result:
    subjects: dict[str, Callable[[], tuple[float, float]]] = {}
    for name, size in itertools.product(balance.STRATEGIES, SIZES):
        suffix = ", told of each request" if name in LOAD_AWARE_STRATEGIES else ""
        subjects[f"{name} of {size:,}{suffix}"] = functools.partial(_picks, name, _list(size))
    for name, size in itertools.product((balance.DEFAULT_STRATEGY, "consistent-hash"), SIZES):
        subjects[f"{name} of {size:,}, after a change"] = functools.partial(_changing, name, _list(size))
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in subjects}
    for n in range(options.rounds + 1):
        for name, measure in subjects.items():
            rates = measure()
            if n:  # the first round warms up
                found[name].append(rates)
    return Result(
        rows=[
            Row(
                name=name,
                unit="/s",
                ours=Spread(tuple(ours for ours, _ in rates)),
                limit=Spread(tuple(limit for _, limit in rates)),
            )
            for name, rates in found.items()
        ],
        limit="random.choice; after a change, copying the list",
        notes=["rates are per CPU second; both sides include the cost of calling a closure"],
    )

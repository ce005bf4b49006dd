"""How long the event loop is blocked when 100,000 instances stop sending heartbeats simultaneously.

All instances belong to HTTP clients and send their last heartbeat at the same moment, so their deadlines fall
in the same tick. The registry runs on a simulated clock, and the results are CPU time.
"""

import gc
import time
from typing import Final

from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread
from rollbook_common.program.logs import configure_logging
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import http_lease_id

INSTANCES: Final = 100_000
ROUNDS: Final = 3


class _SilentRegistry:
    """A filled registry with a simulated clock."""

    def __init__(self, self_preservation_share: float) -> None:
        self.now = 0.0
        settings = RegistrySettings(
            auth="none",
            max_instances=INSTANCES,
            max_services=INSTANCES,
            self_preservation_share=self_preservation_share,
        )
        self.registry = Registry(settings, clock=self._clock, wall=self._clock)
        self.refs = []
        for number in range(INSTANCES):
            entry = sample_instances.entry(number, f"orders-{number // sample_instances.PER_SERVICE}")
            lease = http_lease_id(entry.ref)
            self.refs.append((lease, entry.ref))
            self.registry.apply(
                lambda c, now: c.http_instances.register_http_instance(lease, entry, term=0, now=now)  # noqa: B023
            )

    def _clock(self) -> float:
        return self.now

    def renew_all(self) -> None:
        for lease, ref in self.refs:
            self.registry.apply(
                lambda c, now: c.http_instances.renew_http_instance(lease, ref, term=0, now=now)  # noqa: B023
            )

    def wait(self, seconds: float) -> tuple[float, float]:
        """Advance the clock, and return the longest and the total blocking time in milliseconds."""
        longest = total = 0.0
        end = self.now + seconds
        while self.now < end:
            self.now += self.registry.settings.expiry_tick
            began = time.process_time()
            for _ in self.registry.maintenance_steps():
                held = time.process_time() - began
                longest, total = max(longest, held), total + held
                began = time.process_time()
            held = time.process_time() - began
            longest, total = max(longest, held), total + held
        return longest * 1000, total * 1000


class _BaselineLease:
    __slots__ = ("alive", "seen")

    def __init__(self) -> None:
        self.seen = 0.0
        self.alive = True


def _time_baseline(*, turn: bool) -> float:
    """Time a scan of a dict of the same size, in milliseconds. ``turn`` also marks each item as dead."""
    objects = {f"lease-{number}": _BaselineLease() for number in range(INSTANCES)}
    keys = list(objects)
    began = time.process_time()
    for key in keys:
        one = objects[key]
        if 15.0 - one.seen >= 15.0 and turn:
            one.alive = False
    return (time.process_time() - began) * 1000


def _measure(found: dict[str, list[tuple[float, float, float]]]) -> None:
    for share, protected in ((1.0, "without protection"), (0.15, "most are kept by protection")):
        silent = _SilentRegistry(share)
        gc.collect()
        gc.freeze()
        try:
            silent.wait(10.0)
            silent.renew_all()
            if share == 1.0:
                found.setdefault("all have beaten", []).append(
                    (*silent.wait(10.0), _time_baseline(turn=False))
                )
                found.setdefault("all turn", []).append((*silent.wait(10.0), _time_baseline(turn=True)))
            else:
                silent.wait(20.0)
            found.setdefault(f"all are to go, {protected}", []).append(
                (*silent.wait(25.0), _time_baseline(turn=True))
            )
        finally:
            gc.unfreeze()
        left = silent.registry.catalog.lease_count
        if left != round((1 - share) * INSTANCES):
            raise AssertionError(f"{left} of {INSTANCES} are left")


async def run(options: Options) -> Result:
    del options  # the number of rounds is fixed
    configure_logging("error", "json")
    found: dict[str, list[tuple[float, float, float]]] = {}
    for _ in range(ROUNDS):
        _measure(found)
    rows = []
    for name, times in found.items():
        longest, total, bare = (Spread(values) for values in zip(*times, strict=True))
        rows += [
            Row(name=f"{name}: the longest hold of the event loop", unit="ms", ours=longest, limit=None),
            Row(name=f"{name}: until the last has been dealt with", unit="ms", ours=total, limit=bare),
        ]
    return Result(
        rows=rows,
        limit="a loop that scans a dict of the same size and sets an attribute on each object that times out",
        notes=[
            f"{INSTANCES:,} HTTP clients, ten per service, and no subscribers; {ROUNDS} rounds",
            "results are CPU milliseconds; other tasks can run between the blocking steps",
        ],
    )

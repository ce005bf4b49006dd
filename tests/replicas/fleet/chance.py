"""Injects faults of random type and duration into one replica at a time."""

import asyncio
import random
from collections.abc import Callable

from fleet.fleet import Fleet, ReplicaProcess


class Faults:
    """Injects and clears replica faults.

    Args:
        fleet: the replicas.
        rng: the source of all random choices.
    """

    def __init__(self, fleet: Fleet, rng: random.Random) -> None:
        self._fleet = fleet
        self._network = fleet.network
        self._rng = rng
        self._kinds: dict[str, Callable[[ReplicaProcess], None]] = {
            "is cut off from all hosts": lambda r: self._network.cut(r.name, *self._others(r)),
            "is cut off from the others": lambda r: self._network.cut(r.name, *self._replicas(r)),
            "cannot send to the others": lambda r: self._network.cut(r.name, *self._replicas(r), back=False),
            "receives nothing from one replica": lambda r: self._network.cut(
                self._replicas(r)[0], r.name, back=False
            ),
            "loses packets": lambda r: self._network.lose(0.2, r.name, *self._others(r)),
            "has high latency": lambda r: self._network.slow(0.1, r.name),
            "is suspended": lambda r: r.stop(),
        }

    async def inject_random_fault(self) -> str:
        """Inject one fault, clear it after a random delay, and return its description."""
        replica = self._rng.choice(self._fleet.replicas)
        what = self._rng.choice(["is killed", "is restarted", "is killed and moves", *self._kinds])
        seconds = self._rng.choice([0.5, 3.0, 12.0]) * (0.5 + self._rng.random())
        description = f"{replica.name} {what} for {seconds:.1f} s"
        print(description, flush=True)
        if what in self._kinds:
            self._kinds[what](replica)
            await asyncio.sleep(seconds)
            self._network.heal()
            replica.resume_process()
            return description
        await (replica.end() if what == "is restarted" else replica.kill())
        if what.endswith("moves"):
            self._fleet.move(replica)
        await asyncio.sleep(seconds)
        await replica.start()
        return description

    def _others(self, replica: ReplicaProcess) -> list[str]:
        return [name for name in self._network.hosts if name != replica.name]

    def _replicas(self, replica: ReplicaProcess) -> list[str]:
        others = [other.name for other in self._fleet if other is not replica]
        return self._rng.sample(others, len(others))

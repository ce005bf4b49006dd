"""Sets up and runs the simulation for a seed."""

import multiprocessing
import os
import traceback
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rollbook.model import Entry
from rollbook_registry.replication.core.distro import DistroProtocol
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from simulation import plans
from simulation.clients import ANCHOR, HttpPublisher, OperatorPublisher, Publisher, Subscriber
from simulation.observer import Observer
from simulation.replica import Node
from simulation.world import InvariantViolation, VirtualNetwork, World

RECOVERY_SECONDS = 90.0
"""Recovery time after the last fault: 60 s to hide orphans, plus 30 s for restored leases to expire."""


class Result(NamedTuple):
    """The outcome of one simulation run."""

    seed: int
    plan: str
    broken: str
    fingerprint: str
    events: int
    counts: dict[str, int]

    def __str__(self) -> str:
        state = f"BROKEN: {self.broken}" if self.broken else "holds"
        again = f"python -m simulation {self.seed} --plan {self.plan} --trace"
        return f"seed {self.seed} ({self.plan}): {state}  [replay: {again}]"


class Run:
    """The replicas and clients of one run."""

    def __init__(self, seed: int, *, plan: str | None, trace: bool, make=DistroProtocol) -> None:
        self.world = world = World(seed, trace=trace)
        self.rng = rng = world.rng
        # Draw a plan even if one was given, so that the random sequence stays the same.
        drawn = rng.choices(list(plans.PLANS), [p.weight for p in plans.PLANS.values()])[0]
        self.plan = plan or drawn
        self.network = network = VirtualNetwork(world)
        self.observer = Observer(world)
        ordinals = range(rng.choices([3, 2, 5], [8, 1, 1])[0] if plans.PLANS[self.plan].any_size else 3)
        members = frozenset(ordinals)
        self.nodes = [
            Node(world, network, o, members=members, make=make, observer=self.observer) for o in ordinals
        ]
        for node in self.nodes:
            node.others = [n for n in self.nodes if n is not node]
            # The low limits make even a small catalog span several messages or overflow the replication log.
            node.config = DistroConfig(part_entries=rng.choice([3, 2000]), log_writes=rng.choice([4, 8192]))
            node.rate = 1.0 + rng.uniform(-0.02, 0.02)
            node.offset = rng.uniform(0.0, 1e6)
        self.observer.nodes = self.nodes
        self.publishers: list = []
        self.subscribers: list = []
        self._create_clients()
        for node in self.nodes:
            node.clients = [*self.publishers, *self.subscribers]

    def _create_clients(self) -> None:
        rng, args = self.rng, (self.world, self.network, self.nodes)
        for n in range(3):
            entry = Entry(service=ANCHOR, ip=f"10.0.0.{n}", port=80)
            kind = HttpPublisher if n == 1 else Publisher
            self.publishers.append(kind(*args, f"anchor{n}", [entry]))
        for n in range(rng.randint(2, 5)):
            services = rng.sample(["orders", "invoices", "users"], rng.randint(1, 2))
            entries = [Entry(service=s, ip=f"10.0.1.{n}", port=80) for s in services]
            self.publishers.append(Publisher(*args, f"session{n}", entries))
        for n in range(rng.randint(1, 3)):
            services = rng.sample(["orders", "invoices", "users"], rng.randint(1, 2))
            entries = [Entry(service=s, ip=f"10.0.2.{n}", port=80) for s in services]
            self.publishers.append(HttpPublisher(*args, f"http{n}", entries))
        self.pods = [f"pod{n}" for n in range(rng.randint(1, 4))]
        pod_entries = []
        for n, uid in enumerate(self.pods):
            pod = {"service": "pods", "ip": f"10.0.3.{n}", "port": 80, "owner": uid}
            sidecar = rng.random() < 0.7
            pod_entries.append(Entry(**pod, ready=True, beats_required=sidecar))
            if sidecar:
                self.publishers.append(Publisher(*args, f"sidecar{n}", [Entry(**pod)]))
        self.operator = OperatorPublisher(*args, "operator", pod_entries)
        self.publishers.append(self.operator)
        self.observer.publishers = self.publishers
        self.observer.operator = self.operator
        for n in range(2):
            name = f"subscriber{n}"
            self.subscribers.append(Subscriber(*args, name, [ANCHOR, "orders", "pods"], self.observer))

    def execute(self) -> None:
        for node in self.nodes:
            self.world.after(self.rng.random() * 2.0, lambda n=node: n.start(disk=False))
        for client in (*self.publishers, *self.subscribers):
            client.start(8.0 + self.rng.random() * 5.0)
        self.world.run(20.0)
        plan = plans.PLANS[self.plan]
        plan.run(self)
        self.network.heal()
        for node in self.nodes:
            if node.process is not None:
                node.process.stalled_until = min(node.process.stalled_until, self.world.now)
            node.start(disk=True)
        self.world.note("healed")
        # Let graceful shutdowns finish, and then restart those replicas too.
        self.world.run(self.world.now + 1.0)
        for node in self.nodes:
            node.start(disk=True)
        self.world.run(self.world.now + RECOVERY_SECONDS)
        for _ in range(6):
            # Self-preservation limits the removals per window, so several windows might be needed.
            if not any(n.process and self.observer.find_stale_ips(n.process) for n in self.nodes):
                break
            self.world.run(self.world.now + 60.0)
        self.observer.check(orderly=plan.orderly, latest=not plan.forgetful)


def simulate(seed: int, *, plan: str | None = None, trace: bool = False, make=DistroProtocol) -> Result:
    """Run the simulation once.

    Args:
        seed: Determines every random choice.
        plan: The name of the fault plan. By default, the seed selects one.
        trace: Whether to print each event.
        make: Creates each replica's protocol instance. Mutation tests override it.
    """
    run = Run(seed, plan=plan, trace=trace, make=make)
    broken = ""
    try:
        run.execute()
    except InvariantViolation as error:
        broken = str(error)
        run.world.note("broken", broken)
    except Exception:  # noqa: BLE001  # report crashes together with their seed
        broken = traceback.format_exc()
    counts: dict[str, int] = {}
    for node in run.nodes:
        known = [node.counts] + ([node.process.distro.outbox.event_counts] if node.process else [])
        for one in known:
            for event_kind, number in one.items():
                counts[event_kind.value] = counts.get(event_kind.value, 0) + number
    return Result(seed, run.plan, broken, run.world.fingerprint, run.world.events, counts)


def _simulate_seed(args) -> Result:
    seed, plan = args
    return simulate(seed, plan=plan)


def simulate_seeds(
    seeds: Iterable[int], *, plan: str | None = None, processes: int | None = None
) -> Iterator[Result]:
    """Run many seeds on all cores."""
    work = [(seed, plan) for seed in seeds]
    processes = processes or os.cpu_count() or 1
    if processes == 1:
        yield from map(_simulate_seed, work)
        return
    with multiprocessing.get_context("fork").Pool(processes) as pool:
        yield from pool.imap_unordered(_simulate_seed, work, chunksize=8)

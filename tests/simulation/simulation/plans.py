"""Fault plans. Each injects faults based on the seed and enables the invariants that apply to it."""

from collections.abc import Callable
from typing import NamedTuple

from simulation.world import InvariantViolation
lazy from simulation.run import Run


class Plan(NamedTuple):
    """A fault scenario.

    Attributes:
        run: Injects the faults, and returns when recovery from the last one can begin.
        weight: The relative probability of choosing this plan.
        orderly: Whether links never reorder or duplicate messages, like TCP, so no divergence is allowed.
        any_size: Whether the plan also supports two and five replicas.
        forgetful: Whether a replica may lose an update before replicating it. The previous value then
            remains, because light heartbeats do not carry instance data.
    """

    run: Callable[[Run], None]
    weight: int = 1
    orderly: bool = True
    any_size: bool = False
    forgetful: bool = False


def schedule_client_activity(run: Run) -> None:
    """Schedule random client updates, crashes, deregistrations, and pod terminations."""
    rng = run.rng
    others = [p for p in run.publishers if p is not run.operator and not p.name.startswith("anchor")]
    for _ in range(rng.randint(2, 6)):
        publisher = rng.choice(others)
        what = rng.choice([publisher.change, publisher.change, publisher.crash, publisher.release])
        run.world.after(rng.random() * 60.0, what)
    for uid in run.pods:
        if rng.random() < 0.5:
            fence = rng.random() < 0.5
            run.world.after(rng.random() * 60.0, lambda u=uid, f=fence: run.operator.end_pod(u, fence=f))


def quiet(run: Run) -> None:
    """No faults are injected, so neither clients nor metrics may report any."""
    for publisher in run.publishers:
        publisher.fault_free = True
    schedule_client_activity(run)
    run.observer.must_not_flap()
    run.world.run(run.world.now + 60.0)


def one_dies(run: Run) -> None:
    """One of three replicas crashes and restarts. No instance may flap, and no list may become empty."""
    schedule_client_activity(run)
    run.observer.must_not_flap()
    rng, world = run.rng, run.world
    world.run(world.now + rng.random() * 10.0)
    node = rng.choice(run.nodes)
    node.crash(connections_closed=rng.random() < 0.5)
    away = rng.choice([0.5, 3.0, 10.0, 40.0, 60.0]) * (0.5 + rng.random())
    world.run(world.now + away)
    node.start(disk=rng.random() < 0.5)
    world.run(world.now + 15.0)


def dead_for_good(run: Run) -> None:
    """A replica and some of its clients crash permanently. Their instances must be removed."""
    schedule_client_activity(run)
    run.observer.must_not_flap()
    rng, world = run.rng, run.world
    world.run(world.now + 5.0)
    node = rng.choice(run.nodes)
    anchored = {p.name for p in run.publishers if p.name.startswith("anchor")}
    for publisher in run.publishers:
        at_home = publisher.process is not None and publisher.process.node is node
        if at_home and publisher.name not in anchored and publisher is not run.operator:
            publisher.crash()
    node.crash(connections_closed=rng.random() < 0.5)
    # The replica is considered lost after 2 s, and its leases are hidden after 60 s. Self-preservation can
    # spread the expiration of leases on the other replicas over several windows.
    world.run(world.now + 75.0)
    for _ in range(6):
        if any(run.observer.find_stale_ips(n.process) for n in run.nodes if n is not node):
            world.run(world.now + 60.0)
    run.observer.check_dead_owner(node)


def no_operator(run: Run) -> None:
    """The operator crashes, usually along with its replica. Its instances must remain for ten minutes."""
    rng, world, operator = run.rng, run.world, run.operator
    world.run(world.now + 5.0)
    entered = [entry.ip for entry in operator.entries if not entry.beats_required]
    node = operator.process.node if operator.process is not None else rng.choice(run.nodes)
    operator.crash()
    world.run(world.now + rng.random() * 30.0)
    if rng.random() < 0.7:
        node.crash(connections_closed=rng.random() < 0.5)
    # The ten minutes start at the operator's last heartbeat, up to 5 s before the crash. Simulating the whole
    # period is slow, so only a few runs do.
    until = world.now + rng.choices([120.0, 560.0], [9, 1])[0]
    while world.now < until:
        if rng.random() < 0.1:
            other = rng.choice([n for n in run.nodes if n is not node])
            other.crash(connections_closed=True)
            world.run(world.now + rng.random() * 5.0)
            other.start(disk=rng.random() < 0.5)
        world.run(world.now + 20.0)
        run.observer.check_operator_entries(entered)
    operator.start_successor()


def rolling(run: Run) -> None:
    """A rolling upgrade to the next version, with graceful shutdowns, is invisible to clients."""
    schedule_client_activity(run)
    run.observer.must_not_flap()
    rng, world = run.rng, run.world
    for node in run.nodes:
        node.shut_down()
        for publisher in run.publishers:
            process = publisher.process
            if process is not None and process.node is node:
                world.after(0.2, publisher.on_move_requested, process)
        world.run(world.now + 1.0 + rng.random() * 5.0)
        node.newer = True
        node.start(disk=rng.random() < 0.7)
        for _ in range(120):
            if node.process is not None and node.process.ready:
                break
            world.run(world.now + 0.5)
        else:
            raise InvariantViolation("ready", f"{node.name} is not ready one minute after starting")
        world.run(world.now + rng.random() * 5.0)


def minority(run: Run) -> None:
    """One replica is isolated for longer than orphans are kept."""
    schedule_client_activity(run)
    rng, world = run.rng, run.world
    node = rng.choice(run.nodes)
    before = node.process.catalog.services.instance_count
    names = [n.name for n in run.nodes if n is not node]
    run.network.partition([node.name], names)
    clients = [c.name for c in (*run.publishers, *run.subscribers)]
    how = rng.choice(["replicas only", "clients too", "all clients"])
    world.note("cut off", node.name, how)
    if how == "clients too":
        run.network.partition([node.name], [c for c in clients if rng.random() < 0.7])
    elif how == "all clients":
        run.network.partition([node.name], clients)
    else:
        # Clients can reach every replica, so they fail over before the isolated replica's leases are hidden.
        world.after(15.0, run.observer.must_not_flap)
    world.run(world.now + rng.choice([20.0, 50.0, 100.0]))
    run.observer.check_minority(node, before)
    run.observer.steady = False
    run.network.heal()


def one_line(run: Run) -> None:
    """The link between two replicas is cut in one or both directions, but both can reach the third."""
    schedule_client_activity(run)
    rng, world = run.rng, run.world
    one, other, *_ = rng.sample(run.nodes, len(run.nodes))
    run.network.partition([one.name], [other.name], both=rng.random() < 0.5)
    world.note("cut", sorted(run.network.cut))
    run.observer.must_not_flap()
    world.run(world.now + rng.choice([10.0, 50.0, 80.0]))
    run.network.heal()


def all_die(run: Run) -> None:
    """All replicas crash simultaneously and restart in random order, some without their data."""
    schedule_client_activity(run)
    rng, world = run.rng, run.world
    world.run(world.now + 10.0)
    for node in run.nodes:
        node.crash(connections_closed=True)
    world.run(world.now + rng.random() * 20.0)
    disks = [rng.random() < 0.7 for _ in run.nodes]
    for node, disk in zip(run.nodes, disks, strict=True):
        world.after(rng.random() * 4.0, lambda n=node, d=disk: n.start(disk=d))
    world.run(world.now + 30.0)


def old_replica(run: Run) -> None:
    """A replica restarts from a stale snapshot while it is partitioned, and then rejoins the cluster."""
    schedule_client_activity(run)
    rng, world = run.rng, run.world
    world.run(world.now + 10.0)
    node = rng.choice(run.nodes)
    node.crash(connections_closed=True)
    world.run(world.now + 60.0)
    others = [n.name for n in run.nodes if n is not node]
    client_names = [c.name for c in (*run.publishers, *run.subscribers)]
    run.network.partition([node.name], others)
    if rng.random() < 0.5:
        run.network.partition([node.name], client_names)
    node.start(disk=True)
    world.run(world.now + rng.choice([7.0, 20.0, 40.0]))
    run.network.heal()


def chaos(run: Run) -> None:
    """Crashes, stalls, partitions, and message loss occur in random combinations."""
    schedule_client_activity(run)
    rng, world, network = run.rng, run.world, run.network
    end = world.now + 90.0
    network.loss = rng.choice([0.0, 0.0, 0.02, 0.2])
    network.slow = rng.choice([0.005, 0.05, 1.0])
    client_names = [c.name for c in (*run.publishers, *run.subscribers)]
    names = [n.name for n in run.nodes]
    while world.now < end:
        node = rng.choice(run.nodes)
        match rng.choice(
            ["crash", "start", "start", "stall", "cut", "client cut", "heal", "leave", "kill all"]
        ):
            case "crash":
                node.crash(connections_closed=rng.random() < 0.5)
            case "start":
                node.start(disk=rng.random() < 0.6)
            case "leave":
                node.shut_down()
            case "stall":
                node.stall(rng.choice([0.5, 3.0, 10.0]) * rng.random())
            case "cut":
                some = [n for n in names if rng.random() < 0.5]
                network.partition(some, [n for n in names if n not in some], both=rng.random() < 0.6)
            case "client cut":
                some = [c for c in client_names if rng.random() < 0.3]
                network.partition(some, [node.name], both=rng.random() < 0.7)
            case "heal":
                network.cut.clear()
            case "kill all":
                if rng.random() < 0.2:
                    for one in run.nodes:
                        one.crash(connections_closed=True)
        world.note("network", sorted(network.cut))
        world.run(world.now + rng.random() * rng.choice([2.0, 10.0, 30.0]))


def disorder(run: Run) -> None:
    """Like `chaos`, but messages are also reordered and duplicated."""
    run.network.disorder = True
    run.network.copies = 0.1
    chaos(run)


PLANS: dict[str, Plan] = {
    "quiet": Plan(quiet, 1, any_size=True),
    "one_dies": Plan(one_dies, 4),
    "dead_for_good": Plan(dead_for_good, 2),
    "no_operator": Plan(no_operator, 1),
    "rolling": Plan(rolling, 2),
    "minority": Plan(minority, 3, forgetful=True),
    "one_line": Plan(one_line, 3),
    "all_die": Plan(all_die, 3, any_size=True, forgetful=True),
    "old_replica": Plan(old_replica, 2, forgetful=True),
    "chaos": Plan(chaos, 8, any_size=True, forgetful=True),
    "disorder": Plan(disorder, 4, orderly=False, any_size=True, forgetful=True),
}

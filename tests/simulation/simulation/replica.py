"""A simulated replica: the real catalog, expiry and Distro core with a simulated clock."""

import random
from typing import Any

import msgspec
from tests.support.registry.events import take_events

from rollbook.clock import StallAwareClock
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.containers.timer_wheel import TimerWheel
from rollbook_registry.naming.expiry import LeaseExpiry
from rollbook_registry.naming.model.events import LeaseDeadline, LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import make_entry_record, make_lease_write
from rollbook_registry.naming.self_preservation import SelfPreservation, SelfPreservationLimits
from rollbook_registry.replication.core.bootstrap import SavedReplicaState
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.messages import decode_peer_message, encode_peer_message
from rollbook_registry.replication.core.outbox import ClusterEvent
from simulation.world import VirtualNetwork, World

TICK = 0.25
SNAPSHOT_INTERVAL = 5.0
"""Seconds between snapshots. A crash loses the changes since the last snapshot."""


def as_next_version(data: bytes) -> list[bytes]:
    """Rewrite a message as the next protocol version might send it.

    Every message gains unknown fields. A hello also carries a higher version number and is followed by a
    message of an unknown type.
    """
    message = add_unknown_fields(msgspec.msgpack.decode(data))
    if message["t"] != "hello":
        return [msgspec.msgpack.encode(message)]
    message["proto"] += 1
    return [msgspec.msgpack.encode(one) for one in (message, {"t": "news", "boot": message["boot"]})]


def add_unknown_fields(message: Any) -> Any:
    """Add an unknown field to a message and to all records, entries and references in it."""
    match message:
        case {"t": _} | {"id": _} | {"entry": _} | {"service": _} | {"uid": _}:
            return {name: add_unknown_fields(each) for name, each in message.items()} | {"news": [1]}
        case list():
            return [add_unknown_fields(each) for each in message]
    return message


class Unreachable(Exception):  # noqa: N818  # a state of the network, which clients handle
    """The client received no response."""


class Process:
    """One run of a replica's process, from startup until exit."""

    def __init__(self, node: Node, boot: str, saved: SavedReplicaState | None) -> None:
        world = node.world
        self.node = node
        self.boot = boot
        self.clock = StallAwareClock(node.local(world.now), max_step=1.0)
        now = self.clock.read_clock(node.local(world.now))
        self.catalog = Catalog(ExpiryTimings(), ordinal=node.ordinal)
        # The default self-preservation floor would allow every lease in such a small catalog to expire.
        protection = SelfPreservation(
            SelfPreservationLimits(floor=1), random.Random(world.rng.getrandbits(32))
        )
        self.expiry = LeaseExpiry(self.catalog.expiry, TimerWheel(now, tick=TICK), protection)
        self.distro = node.make(
            ordinal=node.ordinal,
            boot=boot,
            expected_replicas=node.members,
            catalog=self.catalog,
            config=node.config,
            hide_share=0.15,
            rng=random.Random(world.rng.getrandbits(32)),
            now=now,
            saved=saved,
        )
        self.stalled_until = 0.0
        self.swept = self.snapshot_at = now
        self.subscribers: list = []
        self.was_ready = False
        self.left = False
        """Whether a graceful shutdown has begun, which closes all client connections."""
        self.process_events(now)

    def now(self) -> float:
        return self.clock.advance_clock(self.node.local(self.node.world.now))

    def run_command(self, command):
        """Run a command and immediately process its events, as the registry does."""
        now = self.now()
        try:
            return command(self, now)
        finally:
            self.process_events(now)

    def process_events(self, now: float) -> None:
        node = self.node
        changed: list[ServiceChanged] = []
        while events := take_events(self.catalog):
            writes, pods = [], []
            for event in events:
                if isinstance(event, LeaseDeadline):
                    self.expiry.schedule_lease_check(event)
                elif isinstance(event, LeaseWritten):
                    writes.append(event.write)
                elif isinstance(event, PodsEnded):
                    pods.extend(event.pods)
                elif isinstance(event, ServiceChanged):
                    changed.append(event)
            if writes or pods:
                self.distro.replicate_writes(writes, pods, now)
        for cluster_event in self.distro.outbox.take_cluster_events():
            node.on_cluster_event(self, cluster_event)
        for send in self.distro.outbox.take_messages():
            data = encode_peer_message(send.message)
            for to in send.recipients:
                node.post(self, to, data)
        for event in changed:
            node.observer.changed(self, event)
            for subscriber in list(self.subscribers):
                subscriber.changed(self, event)

    @property
    def ready(self) -> bool:
        return self.distro.readiness(self.clock.read_clock(self.node.local(self.node.world.now))).ready

    @property
    def settled(self) -> bool:
        return self.distro.rank.name == "READY"


class Node:
    """The identity and state of a replica that persist across restarts."""

    def __init__(
        self, world: World, network: VirtualNetwork, ordinal: int, *, members, make, observer
    ) -> None:
        self.world = world
        self.network = network
        self.ordinal = ordinal
        self.name = f"r{ordinal}"
        self.members = members
        self.make = make
        self.observer = observer
        self.config = DistroConfig()
        self.process: Process | None = None
        self.others: list[Node] = []
        self.clients: list = []
        self.boot_count = 0
        self.newer = False
        """Whether the replica runs the next protocol version."""
        self.rate = 1.0
        self.offset = 0.0
        self.disk: SavedReplicaState | None = None
        self.counts: dict = {}

    def local(self, now: float) -> float:
        return self.offset + self.rate * now

    # --- lifecycle ---

    def start(self, *, disk: bool) -> None:
        if self.process is not None:
            return
        self.boot_count += 1
        if not disk:
            self.disk = None
        process = Process(self, f"{self.ordinal}.{self.boot_count}", self.disk)
        self.process = process
        self.world.note(self.name, "starts", process.boot, "with disk" if self.disk else "empty")
        for other in self.others:
            if other.process is not None:
                self.connect(process, other.process)
        self.world.after(self.world.rng.random() * TICK, self.tick, process)

    def connect(self, one: Process, other: Process) -> None:
        if self.can_reach_each_other(one.node.name, other.node.name):
            self.world.after(0.001, self.join, one, other)
        else:
            self.world.after(1.0, self.try_again, one, other)

    def can_reach_each_other(self, a: str, b: str) -> bool:
        return self.network.can_reach(a, b) and self.network.can_reach(b, a)

    def try_again(self, one: Process, other: Process) -> None:
        if one.node.process is one and other.node.process is other:
            self.connect(one, other)

    def join(self, one: Process, other: Process) -> None:
        if one.node.process is one and other.node.process is other:
            one.run_command(lambda p, now: p.distro.add_peer_connection(other.node.ordinal, now))
            other.run_command(lambda p, now: p.distro.add_peer_connection(one.node.ordinal, now))

    def crash(self, *, connections_closed: bool) -> None:
        """Kill the process. With ``connections_closed``, peers and clients notice immediately."""
        process, self.process = self.process, None
        if process is None:
            return
        self.world.note(self.name, "crashes")
        for kind, number in process.distro.outbox.event_counts.items():
            self.counts[kind] = self.counts.get(kind, 0) + number
        for other in self.others:
            if other.process is not None and connections_closed:
                other.process.run_command(
                    lambda p, _: p.distro.remove_peer_connection(self.ordinal, process_died=True)
                )
        for subscriber in list(process.subscribers):
            subscriber.on_replica_crash(connections_closed=connections_closed)

    def shut_down(self) -> None:
        """Shut down gracefully."""
        process = self.process
        if process is not None:
            self.world.note(self.name, "leaves")
            process.run_command(lambda p, _: p.distro.announce_shutdown())
            process.left = True
            self.world.after(0.5, self.end, process)

    def end(self, process: Process) -> None:
        if self.process is process:
            self.crash(connections_closed=True)

    def stall(self, seconds: float) -> None:
        if self.process is not None:
            self.world.note(self.name, "stalls", f"{seconds:.1f}")
            self.process.stalled_until = self.world.now + seconds

    # --- events ---

    def tick(self, process: Process) -> None:
        if self.process is not process:
            return
        if self.world.now < process.stalled_until:
            self.world.at(process.stalled_until, self.tick, process)
            return
        process.run_command(self._run_timers)
        if process.ready and not process.was_ready:
            process.was_ready = True
            self.world.note(self.name, "ready", process.distro.readiness(0.0).reason.value)
        self.world.after(TICK, self.tick, process)

    def _run_timers(self, process: Process, now: float) -> None:
        list(process.expiry.expiry_steps(now))
        process.distro.run_timers(now)
        if now - process.swept >= 10.0:
            process.swept = now
            finish_steps(process.catalog.clean_up_in_steps(now))
        if now - process.snapshot_at >= SNAPSHOT_INTERVAL and process.ready:
            process.snapshot_at = now
            self.disk = self.take_snapshot(process, now)

    def take_snapshot(self, process: Process, now: float) -> SavedReplicaState:
        """Return what a snapshot would hold: every lease with its owner, and the pods."""
        catalog = process.catalog
        writes = []
        for lease in catalog.leases.by_id.values():
            records = [make_entry_record(entry) for entry in lease.entries.values()]
            writes.append((lease.origin, make_lease_write(lease, put=records, whole=True)))
        return SavedReplicaState(
            writes,
            list(catalog.pods.iterate_pod_records(now)),
            process.distro.anti_entropy.positions_to_save(),
        )

    def on_cluster_event(self, process: Process, event) -> None:
        self.world.note(self.name, event.event.value, event.ordinal, event.number)
        if event.event is ClusterEvent.ISOLATED:
            for client in self.clients:
                self.world.after(self.world.rng.random(), client.on_move_requested, process)

    def post(self, process: Process, to: int, data: bytes) -> None:
        other = self.others[[o.ordinal for o in self.others].index(to)]
        for one in as_next_version(data) if self.newer else [data]:
            self.network.send(self.name, other.name, other.deliver, process, other.process, one)

    def deliver(self, sender: Process, addressee: Process | None, data: bytes) -> None:
        process = self.process
        if process is None or process is not addressee or sender.node.process is not sender:
            return  # one of the two ends has closed the connection
        if self.world.now < process.stalled_until:
            self.world.at(process.stalled_until, self.deliver, sender, addressee, data)
            return
        message = decode_peer_message(data)
        if message is not None:
            process.run_command(
                lambda p, now: p.distro.handle_peer_message(sender.node.ordinal, message, now)
            )

    def call(self, client: str, command, *, ready: bool = True):
        """Send a client's request and return the response.

        Raises:
            Unreachable: The request or the response was lost. The command may have been executed.
            Problem: The replica rejected the request.
        """
        process = self.process
        if (
            process is None
            or process.left
            or self.world.now < process.stalled_until
            or not self.network.can_reach(client, self.name)
            or (ready and not process.ready)
        ):
            raise Unreachable
        result = process.run_command(command)
        if not self.network.can_reach(self.name, client):
            raise Unreachable
        return result

"""A simulated replica: the real catalog, expiry and Distro core with a simulated clock."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import msgspec

from rollbook.clock import StallAwareClock
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.events import LeaseDeadline, LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.naming.expiry import LeaseExpiry
from rollbook_registry.naming.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.self_preservation import SelfPreservation, SelfPreservationLimits
from rollbook_registry.naming.timer_wheel import TimerWheel
from rollbook_registry.replication.core.bootstrap import SavedReplicaState
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.messages import decode_peer_message, encode_peer_message
from rollbook_registry.replication.core.outbox import ClusterEvent

if TYPE_CHECKING:
    from simulation.world import Network, World

TICK = 0.25
IMAGE_EVERY = 5.0
"""Seconds between two snapshots. Later changes are lost with the process."""


def as_newer(data: bytes) -> list[bytes]:
    """Convert a message to what the next version might send: additional fields, and its own name in the
    greeting.
    """
    message = with_news(msgspec.msgpack.decode(data))
    if message["t"] != "hello":
        return [msgspec.msgpack.encode(message)]
    message["proto"] += 1
    return [msgspec.msgpack.encode(one) for one in (message, {"t": "news", "boot": message["boot"]})]


def with_news(message: Any) -> Any:
    """Add an unknown field to a message and to all records, entries and references in it."""
    match message:
        case {"t": _} | {"id": _} | {"entry": _} | {"service": _} | {"uid": _}:
            return {name: with_news(each) for name, each in message.items()} | {"news": [1]}
        case list():
            return [with_news(each) for each in message]
    return message


class Unreachable(Exception):  # noqa: N818  # a state of the network, which clients handle
    """No response."""


class Process:
    """A replica's process, from its start to its end."""

    def __init__(self, node: Node, boot: str, saved: SavedReplicaState | None) -> None:
        world = node.world
        self.node = node
        self.boot = boot
        self.clock = StallAwareClock(node.local(world.now), max_step=1.0)
        now = self.clock.read_clock(node.local(world.now))
        self.catalog = Catalog(ExpiryTimings(), ordinal=node.ordinal)
        # The floor of self-preservation would let silence alone empty such a small catalog.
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
        self.swept = self.imaged = now
        self.subscribers: list = []
        self.was_ready = False
        self.left = False
        """Whether it has shut down gracefully. By then it has closed its clients' connections."""
        self.pump(now)

    def now(self) -> float:
        return self.clock.advance_clock(self.node.local(self.node.world.now))

    def do(self, command):
        """Run a command as the registry does: its events are processed before anything else."""
        now = self.now()
        try:
            return command(self, now)
        finally:
            self.pump(now)

    def pump(self, now: float) -> None:
        node = self.node
        changed: list[ServiceChanged] = []
        while events := self.catalog.take_events():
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
    """A replica across restarts."""

    def __init__(self, world: World, network: Network, ordinal: int, *, members, make, observer) -> None:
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
        self.lives = 0
        self.newer = False
        """Whether it runs the next version."""
        self.rate = 1.0
        self.offset = 0.0
        self.disk: SavedReplicaState | None = None
        self.counts: dict = {}

    def local(self, now: float) -> float:
        return self.offset + self.rate * now

    # --- life ------------------------------------------------------------------------------------------

    def start(self, *, disk: bool) -> None:
        if self.process is not None:
            return
        self.lives += 1
        if not disk:
            self.disk = None
        process = Process(self, f"{self.ordinal}.{self.lives}", self.disk)
        self.process = process
        self.world.note(self.name, "starts", process.boot, "with disk" if self.disk else "empty")
        for other in self.others:
            if other.process is not None:
                self.connect(process, other.process)
        self.world.after(self.world.rng.random() * TICK, self.tick, process)

    def connect(self, one: Process, other: Process) -> None:
        if self.passes_both(one.node.name, other.node.name):
            self.world.after(0.001, self.join, one, other)
        else:
            self.world.after(1.0, self.try_again, one, other)

    def passes_both(self, a: str, b: str) -> bool:
        return self.network.passes(a, b) and self.network.passes(b, a)

    def try_again(self, one: Process, other: Process) -> None:
        if one.node.process is one and other.node.process is other:
            self.connect(one, other)

    def join(self, one: Process, other: Process) -> None:
        if one.node.process is one and other.node.process is other:
            one.do(lambda p, now: p.distro.add_peer_connection(other.node.ordinal, now))
            other.do(lambda p, now: p.distro.add_peer_connection(one.node.ordinal, now))

    def crash(self, *, connections_closed: bool) -> None:
        """End without a shutdown. With ``connections_closed``, peers and clients notice it at once."""
        process, self.process = self.process, None
        if process is None:
            return
        self.world.note(self.name, "crashes")
        for kind, number in process.distro.outbox.event_counts.items():
            self.counts[kind] = self.counts.get(kind, 0) + number
        for other in self.others:
            if other.process is not None and connections_closed:
                other.process.do(
                    lambda p, _: p.distro.remove_peer_connection(self.ordinal, process_died=True)
                )
        for subscriber in list(process.subscribers):
            subscriber.broken(connections_closed=connections_closed)

    def leave(self) -> None:
        """Shut down gracefully."""
        process = self.process
        if process is not None:
            self.world.note(self.name, "leaves")
            process.do(lambda p, _: p.distro.announce_shutdown())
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
        process.do(self._turn)
        if process.ready and not process.was_ready:
            process.was_ready = True
            self.world.note(self.name, "ready", process.distro.readiness(0.0).reason.value)
        self.world.after(TICK, self.tick, process)

    def _turn(self, process: Process, now: float) -> None:
        list(process.expiry.expiry_steps(now))
        process.distro.run_timers(now)
        if now - process.swept >= 10.0:
            process.swept = now
            process.catalog.clean_up(now)
        if now - process.imaged >= IMAGE_EVERY and process.ready:
            process.imaged = now
            self.disk = self.image(process, now)

    def image(self, process: Process, now: float) -> SavedReplicaState:
        """Return what a snapshot would hold: every lease with its owner, and the pods."""
        catalog = process.catalog
        ids = [(lease.origin, lease.id) for lease in catalog.leases.by_id.values()]
        return SavedReplicaState(
            [(origin, catalog.leases.full_lease_write(id_)) for origin, id_ in ids],
            list(catalog.pods.iterate_pod_records(now)),
            process.distro.anti_entropy.positions_to_save(),
        )

    def on_cluster_event(self, process: Process, event) -> None:
        """Handle an event of the core."""
        self.world.note(self.name, event.event.value, event.ordinal, event.number)
        if event.event is ClusterEvent.ISOLATED:
            for client in self.clients:
                self.world.after(self.world.rng.random(), client.on_move_requested, process)

    def post(self, process: Process, to: int, data: bytes) -> None:
        other = self.others[[o.ordinal for o in self.others].index(to)]
        for one in as_newer(data) if self.newer else [data]:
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
            process.do(lambda p, now: p.distro.handle_peer_message(sender.node.ordinal, message, now))

    def call(self, client: str, command, *, ready: bool = True):
        """Send a client's request and return the response.

        Raises:
            Unreachable: the request or the response was lost. The command may have been executed.
            Problem: it was refused.
        """
        process = self.process
        if (
            process is None
            or process.left
            or self.world.now < process.stalled_until
            or not self.network.passes(client, self.name)
            or (ready and not process.ready)
        ):
            raise Unreachable
        result = process.do(command)
        if not self.network.passes(self.name, client):
            raise Unreachable
        return result

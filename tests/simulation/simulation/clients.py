"""Simulated clients: publishers with heartbeats, an operator, and subscribers."""

from __future__ import annotations

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.digest import format_digest
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook.service_view import RevisionMismatchError, ServiceView
from rollbook_registry.naming.leases import LeaseKind, http_lease_id
from simulation.replica import Unreachable
from simulation.world import Broken

HEARTBEAT_INTERVAL = 5.0
GIVE_UP = 5.0
"""Seconds without a response until a client moves to another replica."""

RELEASED_WITHIN = 1.0
"""Seconds until all replicas have a plain client's deregistration, without faults."""

RELEASED = "deregistered instances are removed everywhere"

ANCHOR = "anchor"
"""The service whose instances always run and reach every replica."""


def service_key(name: str) -> ServiceKey:
    return ServiceKey("public", "DEFAULT_GROUP", name)


class Client:
    """A client with a name and a current replica.

    Attributes:
        alive: whether it still runs; a dead client sends nothing.
        released: whether its deregistration was acknowledged.
        due: the time of its next heartbeat, which keeps the interval at five seconds or less.
    """

    def __init__(self, world, network, nodes, name: str) -> None:
        self.world = world
        self.network = network
        self.nodes = nodes
        self.name = name
        self.alive = True
        self.released = False
        self.node = None
        self.process = None
        self.last_response = world.now

    def choose(self, *, other_than=None):
        """Choose any ready, reachable replica, as a Service does."""
        ready = [
            n for n in self.nodes if n.process is not None and n.process.ready and n.process is not other_than
        ]
        return self.world.rng.choice(ready) if ready else None

    def start(self, delay: float = 0.0) -> None:
        self.world.after(delay, self.act)

    def die(self) -> None:
        """Stop without deregistering."""
        if self.alive:
            self.alive = False
            self.world.note(self.name, "dies")
            process, self.process = self.process, None
            if process is not None and self.network.passes(self.name, process.node.name):
                self.closed(process)

    def closed(self, process) -> None:
        """Handle a replica's detection of the closed connection."""


class Publisher(Client):
    """A sidecar or an SDK with a session."""

    kind = LeaseKind.SESSION
    epoch = 0

    def __init__(self, world, network, nodes, name, entries: list[Entry]) -> None:
        super().__init__(world, network, nodes, name)
        self.lease = LeaseId(f"lease-{name}")
        self.entries = entries
        self.term = 0
        self.refused = False
        self.pending = True

    def act(self) -> None:
        if not self.alive:
            return
        process = self.process
        if process is None:
            self.connect()
        elif process.node.process is not process:
            # The replica was killed, and this client has not noticed: the next pings get no answer.
            if self.world.now - self.last_response >= GIVE_UP:
                self.lose()
                self.connect()
        elif self.pending:
            self.connect(process.node)
            if self.pending and self.world.now - self.last_response >= GIVE_UP:
                self.lose()
                self.connect()
        else:
            try:
                process.node.call(self.name, self.heartbeat, ready=False)
                self.last_response = self.world.now
            except Unreachable:
                if self.world.now - self.last_response >= GIVE_UP:
                    self.lose()
                    self.connect()
            except Problem as problem:
                self.last_response = self.world.now
                if problem.code.startswith("pod_"):
                    self.handle_refusal()
                else:
                    self.connect(process.node)
        connected = self.process is not None and self.world.now - self.last_response < 1.0
        self.world.after(HEARTBEAT_INTERVAL if connected else 1.0, self.act)

    def handle_refusal(self) -> None:
        """The pod is terminating or fenced."""
        self.refused = True

    def heartbeat(self, process, now: float) -> None:
        process.catalog.registrations.renew_lease(self.lease, term=self.term, down=frozenset(), now=now)

    def lose(self) -> None:
        process, self.process = self.process, None
        if process is not None and process.node.process is process:
            # The replica detects the lost connection later, when the client has long moved on.
            self.world.after(self.world.rng.random() * 10.0, self.closed, process)

    def closed(self, process) -> None:
        if process.node.process is process and self.process is not process:
            if self.world.now < process.stalled_until:
                self.world.at(process.stalled_until, self.closed, process)
                return
            process.do(
                lambda p, now: p.catalog.registrations.detach_lease(self.lease, self.holder(process), now)
            )

    def holder(self, process) -> object:
        return f"{self.name} at {process.boot}"

    def connect(self, node=None) -> None:
        node = node or self.choose()
        if node is None or self.refused:
            return
        process = node.process
        try:
            self.term = node.call(self.name, self.attach)
            node.call(self.name, self.register)
        except Unreachable:
            return
        except Problem as problem:
            if problem.code.startswith("pod_"):
                self.handle_refusal()
            return
        self.process = process
        self.last_response = self.world.now
        self.pending = False
        self.world.note(self.name, "registered at", process.boot, "term", self.term)

    def attach(self, process, now: float) -> int:
        return process.catalog.registrations.attach_lease(
            self.lease,
            kind=self.kind,
            term=self.term,
            holder=self.holder(process),
            now=now,
            epoch=self.epoch,
        ).term

    def register(self, process, now: float) -> None:
        process.catalog.registrations.register_entries(self.lease, self.entries, now)

    def on_move_requested(self, process) -> None:
        """An isolated replica asks the client to move. The client returns if it finds no other."""
        if self.alive and self.process is process:
            other = self.choose(other_than=process)
            if other is not None:
                before, self.process = process, None
                self.connect(other)
                if self.process is None:
                    self.process = before
                else:
                    self.closed(before)

    def change(self) -> None:
        """Register again with another weight."""
        weight = float(self.world.rng.randint(1, 100))
        self.entries = [_with_weight(e, weight) for e in self.entries]
        self.pending = True
        if self.process is not None and self.alive:
            self.connect(self.process.node)

    def release(self) -> None:
        """Deregister."""
        process = self.process
        if not self.alive or process is None:
            return
        self.alive = False
        self.world.note(self.name, "releases")
        try:
            process.node.call(
                self.name, lambda p, now: p.catalog.registrations.release_lease(self.lease, now), ready=False
            )
        except Unreachable:
            return
        self.released = True


class HttpPublisher(Client):
    """A plain HTTP client. It sends separate heartbeats for each instance, through any replica."""

    def __init__(self, world, network, nodes, name, entries: list[Entry]) -> None:
        super().__init__(world, network, nodes, name)
        self.entries = entries
        self.acknowledged: set = set()
        self.refused = False
        self.calm = False
        """Whether this run has no faults."""
        self._next: dict = {}

    def act(self) -> None:
        if not self.alive:
            return
        for entry in self.entries:
            if self._next.get(entry.ref, 0.0) <= self.world.now:
                done = self.one(entry)
                self._next[entry.ref] = self.world.now + (HEARTBEAT_INTERVAL if done else 1.0)
        self.world.after(max(0.1, min(self._next.values()) - self.world.now), self.act)

    def one(self, entry: Entry) -> bool:
        """Send an instance's heartbeat, or register it. Returns whether that was acknowledged."""
        node = self.choose()
        if node is None:
            return False
        lease = http_lease_id(entry.ref)
        try:
            if not self.renew_instance(node, lease, entry):
                node.call(
                    self.name,
                    lambda p, now: p.catalog.http_instances.register_http_instance(
                        lease, entry, term=0, now=now
                    ),
                )
                self.world.note(self.name, "registered", entry.service, "at", node.name)
        except Unreachable:
            return False
        except Problem:
            self.refused = True
            self.acknowledged.discard(entry.ref)
            return True
        self.acknowledged.add(entry.ref)
        return True

    def renew_instance(self, node, lease: LeaseId, entry: Entry) -> bool:
        """Send a heartbeat. Returns whether the instance is still registered."""
        if entry.ref not in self.acknowledged:
            return False
        try:
            node.call(
                self.name,
                lambda p, now: p.distro.heartbeat_forwarder.record_or_forward_heartbeat(
                    lease, entry.ref, term=0, now=now
                ),
            )
        except Problem as problem:
            if problem.code.startswith("pod_"):
                raise
            return False
        return True

    def change(self) -> None:
        weight = float(self.world.rng.randint(1, 100))
        self.entries = [_with_weight(e, weight) for e in self.entries]
        self.acknowledged.clear()

    def release(self) -> None:
        """Deregister at any replica, which must inform the owner."""
        node = self.choose()
        if not self.alive or node is None:
            return
        self.die()
        self.world.note(self.name, "deregisters at", node.name)
        for entry in self.entries:
            lease, ref = http_lease_id(entry.ref), entry.ref
            try:
                node.call(
                    self.name,
                    lambda p, now, i=lease, r=ref: p.catalog.registrations.deregister_entries(i, [r], now),
                )
            except Unreachable:
                return
        self.released = True
        self.world.after(RELEASED_WITHIN, self.look)

    def look(self) -> None:
        """Without faults, no replica lists a deregistered instance."""
        if self.calm:
            refs = {entry.ref for entry in self.entries}
            for node in self.nodes:
                catalog = node.process.catalog if node.process is not None else None
                for ref in refs if catalog is not None else ():
                    lease = catalog.get_lease(http_lease_id(ref))
                    if lease is not None and ref in lease.entries:
                        raise Broken(RELEASED, f"{node.name} still has {ref.key} of {self.name}")

    def on_move_requested(self, process) -> None:
        pass


class Operator(Publisher):
    """Registers, terminates and fences pods. It repeats this at every replica that it connects to."""

    kind = LeaseKind.OPERATOR
    epoch = 1

    def __init__(self, world, network, nodes, name, entries) -> None:
        super().__init__(world, network, nodes, name, entries)
        self.closed_pods: list[str] = []
        self.fenced_pods: list[protocol.GonePod] = []
        self.notified_boots: set[str] = set()
        """Boots of replicas that have acknowledged all of it."""

    def act(self) -> None:
        super().act()
        if self.process is not None:
            self.report_ended_pods()

    def succeed(self) -> None:
        """Another operator takes over after this one's death."""
        self.epoch += 1
        self.lease = LeaseId(f"lease-{self.name}-{self.epoch}")
        self.term, self.alive, self.pending = 0, True, True
        self.notified_boots.clear()
        self.act()

    def report_ended_pods(self) -> None:
        process = self.process
        if process is None or process.boot in self.notified_boots:
            return
        try:
            process.node.call(self.name, self._report_ended_pods, ready=False)
        except (Unreachable, Problem):
            return
        self.notified_boots.add(process.boot)
        self.world.note(self.name, "has told", process.boot)

    def _report_ended_pods(self, process, now: float) -> None:
        process.catalog.pod_removal.mark_pods_terminating(self.closed_pods, now)
        process.catalog.pod_removal.fence_pods(self.fenced_pods, now)

    def end_pod(self, uid: str, *, fence: bool) -> None:
        """A pod is terminating or confirmed gone: its entries are removed, and it is closed or fenced."""
        gone = [e for e in self.entries if e.owner == uid]
        self.entries = [e for e in self.entries if e.owner != uid]
        if fence:
            self.fenced_pods.append(protocol.GonePod(uid=uid, ips=[e.ip for e in gone]))
        else:
            self.closed_pods.append(uid)
        self.notified_boots.clear()
        self.report_ended_pods()
        process = self.process
        if process is not None:
            try:
                process.node.call(
                    self.name,
                    lambda p, now: p.catalog.registrations.deregister_entries(
                        self.lease, [e.ref for e in gone], now
                    ),
                    ready=False,
                )
            except (Unreachable, Problem):
                return

    def register(self, process, now: float) -> None:
        """Register the complete list. Missing entries are removed."""
        lease = process.catalog.get_lease(self.lease)
        wanted = {e.ref for e in self.entries}
        process.catalog.registrations.register_entries(self.lease, self.entries, now)
        process.catalog.registrations.deregister_entries(
            self.lease, [r for r in lease.entries if r not in wanted], now
        )
        if self.epoch > Operator.epoch:
            process.catalog.registrations.complete_operator_sync(self.lease, now)


class Subscriber(Client):
    """Holds the lists of some services, as the SDK does."""

    def __init__(self, world, network, nodes, name, services: list[str], observer) -> None:
        super().__init__(world, network, nodes, name)
        self.views = {service_key(s): ServiceView(service_key(s)) for s in services}
        self.observer = observer
        self.missed = False
        self.was_settled = False

    def act(self) -> None:
        if not self.alive:
            return
        process = self.process
        if process is None:
            self.connect()
        elif (
            process.node.process is not process
            or self.world.now < process.stalled_until
            or not self.network.passes(process.node.name, self.name)
            or not self.network.passes(self.name, process.node.name)
        ):
            if self.world.now - self.last_response >= GIVE_UP:
                self.drop()
                self.connect()
        else:
            self.last_response = self.world.now
            if self.missed:
                self.snapshots(process)
            elif process.settled and not self.was_settled:
                self.was_settled = True
                for view in self.views.values():
                    view.drop_retained()
                    self.observer.seen(self, view)
        self.world.after(1.0, self.act)

    def on_move_requested(self, process) -> None:
        """An isolated replica asks the subscriber to move."""
        if self.process is process and self.choose(other_than=process) is not None:
            self.drop()
            self.connect(other_than=process)
            if self.process is None:
                self.connect()

    def drop(self) -> None:
        process, self.process = self.process, None
        if process is not None and self in process.subscribers:
            process.subscribers.remove(self)

    def broken(self, *, connections_closed: bool) -> None:
        """Handle a killed replica."""
        if connections_closed:
            self.drop()

    def connect(self, *, other_than=None) -> None:
        node = self.choose(other_than=other_than)
        if (
            node is None
            or self.world.now < node.process.stalled_until
            or not self.network.passes(node.name, self.name)
            or not self.network.passes(self.name, node.name)
        ):
            return
        self.process = node.process
        self.process.subscribers.append(self)
        self.last_response = self.world.now
        self.snapshots(node.process)

    def snapshots(self, process) -> None:
        self.missed = False
        self.was_settled = process.settled
        for key, view in self.views.items():
            service = process.catalog.get_service(key)
            view.apply_snapshot(
                protocol.Snapshot(
                    namespace=key.namespace,
                    group=key.group,
                    service=key.name,
                    revision=f"{process.boot}.{service.version if service else 0}",
                    digest=format_digest(service.digest if service else 0),
                    settled=process.settled,
                    instances=list(service.instances.values()) if service else [],
                )
            )
            self.observer.seen(self, view)

    def changed(self, process, event) -> None:
        view = self.views.get(event.service)
        if view is None or process is not self.process:
            return
        if self.missed or not self.network.passes(process.node.name, self.name):
            self.missed = True
            return
        service = process.catalog.get_service(event.service)
        key = event.service
        if service.version != event.version:
            self.missed = True  # for several changes at once, the whole list is simpler
            self.snapshots(process)
            return
        try:
            view.apply_delta(
                protocol.Delta(
                    namespace=key.namespace,
                    group=key.group,
                    service=key.name,
                    base=f"{process.boot}.{event.base_version}",
                    revision=f"{process.boot}.{event.version}",
                    digest=format_digest(service.digest),
                    put=list(event.put),
                    drop=list(event.drop),
                )
            )
        except RevisionMismatchError:
            self.snapshots(process)
            return
        self.observer.seen(self, view)


def _with_weight(entry: Entry, weight: float) -> Entry:
    fields = {f: getattr(entry, f) for f in entry.__struct_fields__}
    return Entry(**{**fields, "weight": weight})

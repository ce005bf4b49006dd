"""Simulated clients: publishers with heartbeats, an operator, and subscribers."""

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.digest import format_digest
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook.service_view import RevisionMismatchError, ServiceView
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id
from simulation.replica import Unreachable
from simulation.world import InvariantViolation

HEARTBEAT_INTERVAL = 5.0
FAILOVER_TIMEOUT = 5.0
"""Seconds without a response before a client fails over to another replica."""

RELEASED_WITHIN = 1.0
"""Seconds within which an HTTP deregistration must reach all replicas in a fault-free run."""

RELEASED = "deregistered instances are removed everywhere"

ANCHOR = "anchor"
"""A service whose instances never stop, so its instance list must never become empty."""


def service_key(name: str) -> ServiceKey:
    return ServiceKey("public", "DEFAULT_GROUP", name)


class BaseClient:
    """The base class for simulated clients.

    Attributes:
        alive: Whether the client is still running.
        released: Whether the client's deregistration was acknowledged.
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
        """Choose a random ready replica, as a Kubernetes Service does."""
        ready = [
            n for n in self.nodes if n.process is not None and n.process.ready and n.process is not other_than
        ]
        return self.world.rng.choice(ready) if ready else None

    def start(self, delay: float = 0.0) -> None:
        self.world.after(delay, self.act)

    def crash(self) -> None:
        """Stop without deregistering."""
        if self.alive:
            self.alive = False
            self.world.note(self.name, "dies")
            process, self.process = self.process, None
            if process is not None and self.network.can_reach(self.name, process.node.name):
                self.on_connection_closed(process)

    def on_connection_closed(self, process) -> None:
        """Called when a replica notices that this client's connection has closed."""


class Publisher(BaseClient):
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
            # The replica was killed, which the client notices only when its pings time out.
            if self.world.now - self.last_response >= FAILOVER_TIMEOUT:
                self.drop_connection()
                self.connect()
        elif self.pending:
            self.connect(process.node)
            if self.pending and self.world.now - self.last_response >= FAILOVER_TIMEOUT:
                self.drop_connection()
                self.connect()
        else:
            try:
                process.node.call(self.name, self.heartbeat, ready=False)
                self.last_response = self.world.now
            except Unreachable:
                if self.world.now - self.last_response >= FAILOVER_TIMEOUT:
                    self.drop_connection()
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
        """Stop registering, because the pod is terminating or fenced."""
        self.refused = True

    def heartbeat(self, process, now: float) -> None:
        process.catalog.registrations.renew_lease(self.lease, term=self.term, down=frozenset(), now=now)

    def drop_connection(self) -> None:
        process, self.process = self.process, None
        if process is not None and process.node.process is process:
            # The replica might not notice the lost connection until after the client has failed over.
            self.world.after(self.world.rng.random() * 10.0, self.on_connection_closed, process)

    def on_connection_closed(self, process) -> None:
        if process.node.process is process and self.process is not process:
            if self.world.now < process.stalled_until:
                self.world.at(process.stalled_until, self.on_connection_closed, process)
                return
            process.run_command(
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
        """Move to another replica as requested, or stay connected if none is available."""
        if self.alive and self.process is process:
            other = self.choose(other_than=process)
            if other is not None:
                before, self.process = process, None
                self.connect(other)
                if self.process is None:
                    self.process = before
                else:
                    self.on_connection_closed(before)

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


class HttpPublisher(BaseClient):
    """An HTTP client that sends each instance's heartbeats to a random replica."""

    def __init__(self, world, network, nodes, name, entries: list[Entry]) -> None:
        super().__init__(world, network, nodes, name)
        self.entries = entries
        self.acknowledged: set = set()
        self.refused = False
        self.fault_free = False
        self._next: dict = {}

    def act(self) -> None:
        if not self.alive:
            return
        for entry in self.entries:
            if self._next.get(entry.ref, 0.0) <= self.world.now:
                done = self.renew_or_register(entry)
                self._next[entry.ref] = self.world.now + (HEARTBEAT_INTERVAL if done else 1.0)
        self.world.after(max(0.1, min(self._next.values()) - self.world.now), self.act)

    def renew_or_register(self, entry: Entry) -> bool:
        """Renew or register an instance, and return whether a replica responded."""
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
        """Deregister through a random replica, which must notify the lease's owner."""
        node = self.choose()
        if not self.alive or node is None:
            return
        self.crash()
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
        self.world.after(RELEASED_WITHIN, self.check_deregistered)

    def check_deregistered(self) -> None:
        """In a fault-free run, check that every replica has removed this client's instances."""
        if self.fault_free:
            refs = {entry.ref for entry in self.entries}
            for node in self.nodes:
                catalog = node.process.catalog if node.process is not None else None
                for ref in refs if catalog is not None else ():
                    lease = catalog.get_lease(http_lease_id(ref))
                    if lease is not None and ref in lease.entries:
                        raise InvariantViolation(RELEASED, f"{node.name} still has {ref.key} of {self.name}")

    def on_move_requested(self, process) -> None:
        pass


class OperatorPublisher(Publisher):
    """Registers, terminates, and fences pods, and resends that state to each replica it connects to."""

    kind = LeaseKind.OPERATOR
    epoch = 1

    def __init__(self, world, network, nodes, name, entries) -> None:
        super().__init__(world, network, nodes, name, entries)
        self.closed_pods: list[str] = []
        self.fenced_pods: list[protocol.GonePod] = []
        self.notified_boots: set[str] = set()
        """The boot IDs of the replicas that have acknowledged all terminating and fenced pods."""

    def act(self) -> None:
        super().act()
        if self.process is not None:
            self.report_ended_pods()

    def start_successor(self) -> None:
        """Simulate a new operator taking over after this one has crashed."""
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
        except Unreachable, Problem:
            return
        self.notified_boots.add(process.boot)
        self.world.note(self.name, "has told", process.boot)

    def _report_ended_pods(self, process, now: float) -> None:
        process.catalog.pod_removal.mark_pods_terminating(self.closed_pods, now)
        process.catalog.pod_removal.fence_pods(self.fenced_pods, now)

    def end_pod(self, uid: str, *, fence: bool) -> None:
        """Remove a pod's entries, and report the pod as terminating or, with ``fence``, as gone."""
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
            except Unreachable, Problem:
                return

    def register(self, process, now: float) -> None:
        """Register the current entries, and remove any others from the lease."""
        lease = process.catalog.get_lease(self.lease)
        wanted = {e.ref for e in self.entries}
        process.catalog.registrations.register_entries(self.lease, self.entries, now)
        process.catalog.registrations.deregister_entries(
            self.lease, [r for r in lease.entries if r not in wanted], now
        )
        if self.epoch > OperatorPublisher.epoch:
            process.catalog.registrations.complete_operator_sync(self.lease, now)


class Subscriber(BaseClient):
    """Maintains local copies of instance lists, as the SDK does."""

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
            or not self.network.can_reach(process.node.name, self.name)
            or not self.network.can_reach(self.name, process.node.name)
        ):
            if self.world.now - self.last_response >= FAILOVER_TIMEOUT:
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
                    self.observer.check_view(self, view)
        self.world.after(1.0, self.act)

    def on_move_requested(self, process) -> None:
        """Move to another replica as requested, if one is available."""
        if self.process is process and self.choose(other_than=process) is not None:
            self.drop()
            self.connect(other_than=process)
            if self.process is None:
                self.connect()

    def drop(self) -> None:
        process, self.process = self.process, None
        if process is not None and self in process.subscribers:
            process.subscribers.remove(self)

    def on_replica_crash(self, *, connections_closed: bool) -> None:
        if connections_closed:
            self.drop()

    def connect(self, *, other_than=None) -> None:
        node = self.choose(other_than=other_than)
        if (
            node is None
            or self.world.now < node.process.stalled_until
            or not self.network.can_reach(node.name, self.name)
            or not self.network.can_reach(self.name, node.name)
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
            self.observer.check_view(self, view)

    def changed(self, process, event) -> None:
        view = self.views.get(event.service)
        if view is None or process is not self.process:
            return
        if self.missed or not self.network.can_reach(process.node.name, self.name):
            self.missed = True
            return
        service = process.catalog.get_service(event.service)
        key = event.service
        if service.version != event.version:
            self.missed = True  # several changes were batched, so fall back to snapshots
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
        self.observer.check_view(self, view)


def _with_weight(entry: Entry, weight: float) -> Entry:
    fields = {f: getattr(entry, f) for f in entry.__struct_fields__}
    return Entry(**{**fields, "weight": weight})

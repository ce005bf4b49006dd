"""Checks the replication invariants against the complete state of the simulation."""

from rollbook_registry.replication.core.outbox import ClusterEvent
from simulation.clients import ANCHOR, BaseClient, Publisher, service_key
from simulation.world import InvariantViolation

AGREE = "all replicas agree after recovery"
KEPT = "no acknowledged registration is lost while its client sends heartbeats"
NO_REAPPEARANCE = "deregistered instances do not return"
GONE = "instances of terminating or fenced pods do not return"
NEVER_EMPTY = "no replica failure causes an empty list"
NO_FLAP = "no health flaps when one of three replicas crashes"
DEAD_OWNER = "leases owned by a crashed replica expire"
UNATTENDED = "instances survive ten minutes without an operator"
MINORITY = "an isolated replica keeps its catalog"
READY = "all replicas are ready after recovery"
NO_FALSE_DIVERGENCE = "the divergence metric is raised only by divergence"


class Observer:
    """Compares the state of replicas and subscribers with the simulation's ground truth.

    Attributes:
        steady: Whether the plan's faults must be invisible to all clients.
    """

    def __init__(self, world) -> None:
        self.world = world
        self.nodes: list = []
        self.publishers: list[BaseClient] = []
        self.operator = None
        self.steady = False
        self.watch_from = 0.0
        self.seen_anchor: set[str] = set()
        self.left: set[tuple[str, str]] = set()
        """Pairs of a replica's boot ID and the IP of a deregistered instance that it has removed."""

    def must_not_flap(self) -> None:
        """From now on, no subscriber may see an anchor instance removed or unhealthy."""
        self.steady = True
        self.watch_from = self.world.now

    # --- during the run ---

    def changed(self, process, event) -> None:
        """Check a change to a replica's instance list."""
        self.world.note(
            process.node.name,
            event.service.name,
            "+" + ",".join(f"{i.key}{'' if i.healthy else '!'}" for i in event.put),
            "-" + ",".join(event.drop),
        )
        if self.steady:
            self._check_no_reappearance(process, event)
        pods = process.catalog.pods
        for instance in event.put:
            if instance.owner and instance.owner in pods:
                raise InvariantViolation(
                    GONE, f"{process.node.name} shows {instance.key} although its pod has ended"
                )

    def _check_no_reappearance(self, process, event) -> None:
        released = {e.ip for p in self.publishers if p.released for e in p.entries}
        for instance in event.put:
            if (process.boot, instance.ip) in self.left:
                raise InvariantViolation(NO_REAPPEARANCE, f"{process.node.name} shows {instance.key} again")
        shown = {i.ip for s in process.catalog.services for i in s.instances.values()}
        self.left |= {(process.boot, ip) for ip in released - shown}

    def check_view(self, subscriber, view) -> None:
        """Check a subscriber's instance list after an update."""
        if view.service != service_key(ANCHOR):
            return
        listed = view.instances
        if not listed and subscriber.name not in self.seen_anchor:
            return
        self.seen_anchor.add(subscriber.name)
        at = subscriber.process.node.name if subscriber.process is not None else "no replica"
        if not listed:
            raise InvariantViolation(NEVER_EMPTY, f"{subscriber.name} at {at} sees an empty list")
        if self.steady and self.world.now >= self.watch_from:
            shown = {(i.ip, i.port): i for i in listed}
            for publisher in self.publishers:
                for entry in publisher.entries:
                    if entry.service != ANCHOR:
                        continue
                    instance = shown.get((entry.ip, entry.port))
                    if instance is None or not instance.healthy:
                        raise InvariantViolation(
                            NO_FLAP, f"{subscriber.name} at {at}: {entry.ip} is {instance}"
                        )

    def check_minority(self, node, before: int) -> None:
        """Check that a replica has kept its catalog through a long isolation."""
        process = node.process
        if process is None:
            return
        left = process.catalog.services.instance_count
        if left < 0.5 * before:
            raise InvariantViolation(MINORITY, f"{node.name} had {before} instances, and has {left}")
        service = process.catalog.get_service(service_key(ANCHOR))
        shown = {i.ip for i in service.instances.values()} if service is not None else set()
        for publisher in self.publishers:
            for entry in publisher.entries:
                if entry.service == ANCHOR and entry.ip not in shown:
                    raise InvariantViolation(
                        MINORITY, f"{node.name} has removed {entry.ip} of {publisher.name}"
                    )

    def check_dead_owner(self, lost) -> None:
        """Check that instances whose clients crashed along with a replica have expired everywhere."""
        for node in self.nodes:
            if node is not lost and node.process is not None:
                for ip in self.find_stale_ips(node.process):
                    raise InvariantViolation(DEAD_OWNER, f"{node.name} still shows {ip}, of {lost.name}")

    def check_operator_entries(self, ips: list[str]) -> None:
        """Check that every replica still has the dead operator's instances."""
        for node in self.nodes:
            if node.process is not None and node.process.ready:
                shown = {i.ip for i in self._visible(node.process).values()}
                if lost := sorted(set(ips) - shown):
                    raise InvariantViolation(UNATTENDED, f"{node.name} has lost {lost}")

    # --- at the end ---

    def check(self, *, orderly: bool, latest: bool) -> None:
        """Check the final state, after the cluster has had time to recover from all faults.

        Args:
            orderly: Whether messages were never reordered or duplicated, so no divergence is allowed.
            latest: Whether the last update from each HTTP client must have survived.
        """
        processes = [n.process for n in self.nodes]
        for node, process in zip(self.nodes, processes, strict=True):
            if process is None or not process.ready:
                why = process.distro.readiness(0.0).reason.value if process else "not running"
                raise InvariantViolation(READY, f"{node.name} is not ready: {why}")
        self._check_agreement(processes)
        self._check_registrations(processes, latest=latest)
        self._check_ended_pods(processes)
        if orderly:
            for event_kind in (ClusterEvent.DIVERGED, ClusterEvent.LISTS_DIVERGED):
                for node, process in zip(self.nodes, processes, strict=True):
                    count = node.counts.get(event_kind, 0) + process.distro.outbox.event_counts[event_kind]
                    if count:
                        raise InvariantViolation(
                            NO_FALSE_DIVERGENCE, f"{node.name} counted {event_kind.value} {count} times"
                        )

    def _check_agreement(self, processes) -> None:
        first = processes[0]
        for process in processes[1:]:
            mine = {s.origin: s.position_digest for s in first.distro.anti_entropy.available_streams()}
            theirs = {s.origin: s.position_digest for s in process.distro.anti_entropy.available_streams()}
            if mine != theirs:
                raise InvariantViolation(
                    AGREE, f"{first.node.name} has {mine}, {process.node.name} has {theirs} of the streams"
                )
            if self._visible(first) != self._visible(process):
                raise InvariantViolation(AGREE, _difference(first, process, self._visible))
            if first.catalog.catalog_digest != process.catalog.catalog_digest:
                raise InvariantViolation(AGREE, "identical instance lists have different digests")
            if first.catalog.pods.digest != process.catalog.pods.digest:
                raise InvariantViolation(AGREE, "the sets of terminating and fenced pods differ")

    def _visible(self, process) -> dict:
        return {(s.key, k): i for s in process.catalog.services for k, i in s.instances.items()}

    def _check_registrations(self, processes, *, latest: bool) -> None:
        ended = self._ended()
        for process in processes:
            shown = {(s.name, i.ip, i.port): i for (s, _), i in self._visible(process).items()}
            for publisher in self.publishers:
                if not publisher.alive or publisher is self.operator:
                    continue
                for entry in publisher.entries:
                    if entry.owner in ended:
                        continue
                    instance = shown.get((entry.service, entry.ip, entry.port))
                    if instance is None:
                        raise InvariantViolation(
                            KEPT, f"{process.node.name} lacks {entry.ip} of {publisher.name}"
                        )
                    if not instance.healthy:
                        raise InvariantViolation(KEPT, f"{process.node.name} reports {entry.ip} as unhealthy")
                    is_current = latest or isinstance(publisher, Publisher)
                    if instance.weight != entry.weight and is_current and not entry.owner:
                        raise InvariantViolation(KEPT, f"{process.node.name} has an old weight of {entry.ip}")
            for ip in self.find_stale_ips(process):
                raise InvariantViolation(
                    AGREE, f"{process.node.name} still shows {ip}, whose client has stopped"
                )

    def find_stale_ips(self, process) -> list[str]:
        """Return the IPs that a replica still lists although their clients have stopped."""
        alive = {e.ip for p in self.publishers if p.alive for e in p.entries}
        return sorted({i.ip for i in self._visible(process).values()} - alive)

    def _ended(self) -> set[str]:
        if self.operator is None:
            return set()
        return {p.uid for p in self.operator.fenced_pods} | set(self.operator.closed_pods)

    def _check_ended_pods(self, processes) -> None:
        for process in processes:
            for instance in self._visible(process).values():
                if instance.owner in self._ended():
                    raise InvariantViolation(GONE, f"{process.node.name} shows {instance.key}")


def _difference(one, other, visible) -> str:
    mine, theirs = visible(one), visible(other)
    odd = [k for k in {**mine, **theirs} if mine.get(k) != theirs.get(k)]
    return f"{one.node.name} and {other.node.name} differ in {[str(k[1]) for k in odd][:5]}"

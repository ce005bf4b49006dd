"""The observer sees the whole simulated world and checks the project's invariants."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rollbook_registry.replication.core.outbox import ClusterEvent
from simulation.clients import ANCHOR, Publisher, service_key
from simulation.world import Broken

if TYPE_CHECKING:
    from simulation.clients import Client

AGREE = "after healing all replicas agree"
KEPT = "no acknowledged registration whose client still beats is lost"
STAYS_AWAY = "deregistered instances do not return"
GONE = "nothing closed or fenced comes back"
NEVER_EMPTY = "no replica failure causes an empty list"
NO_FLAP = "no health flaps when one of three dies"
DEAD_OWNER = "data of a dead owner replica expires too"
UNATTENDED = "ten minutes without an operator lose none"
MINORITY = "a minority does not empty itself"
READY = "after healing everybody is ready"
HONEST = "the divergence metric is raised only by divergence"


class Observer:
    """Compares what replicas and subscribers show with the simulated truth.

    Attributes:
        steady: whether the plan's faults must be invisible to all clients.
    """

    def __init__(self, world) -> None:
        self.world = world
        self.nodes: list = []
        self.publishers: list[Client] = []
        self.operator = None
        self.steady = False
        self.watch_from = 0.0
        self.seen_anchor: set[str] = set()
        self.left: set[tuple[str, str]] = set()
        """Replicas, and addresses of deregistered instances that they no longer list."""

    def must_not_flap(self) -> None:
        """From now on, no subscriber may see an anchor instance removed or unhealthy."""
        self.steady = True
        self.watch_from = self.world.now

    # --- during the run ---

    def changed(self, process, event) -> None:
        """Check a replica's changed list."""
        self.world.note(
            process.node.name,
            event.service.name,
            "+" + ",".join(f"{i.key}{'' if i.healthy else '!'}" for i in event.put),
            "-" + ",".join(event.drop),
        )
        if self.steady:
            self._farewells(process, event)
        pods = process.catalog.pods
        for instance in event.put:
            if instance.owner and instance.owner in pods:
                raise Broken(GONE, f"{process.node.name} shows {instance.key} again, which it knows is gone")

    def _farewells(self, process, event) -> None:
        released = {e.ip for p in self.publishers if p.released for e in p.entries}
        for instance in event.put:
            if (process.boot, instance.ip) in self.left:
                raise Broken(STAYS_AWAY, f"{process.node.name} shows {instance.key} again")
        shown = {i.ip for s in process.catalog.services for i in s.instances.values()}
        self.left |= {(process.boot, ip) for ip in released - shown}

    def seen(self, subscriber, view) -> None:
        """Check a subscriber's changed list."""
        if view.service != service_key(ANCHOR):
            return
        listed = view.instances
        if not listed and subscriber.name not in self.seen_anchor:
            return
        self.seen_anchor.add(subscriber.name)
        at = subscriber.process.node.name if subscriber.process is not None else "no replica"
        if not listed:
            raise Broken(NEVER_EMPTY, f"{subscriber.name} at {at} sees an empty list")
        if self.steady and self.world.now >= self.watch_from:
            shown = {(i.ip, i.port): i for i in listed}
            for publisher in self.publishers:
                for entry in publisher.entries:
                    if entry.service != ANCHOR:
                        continue
                    instance = shown.get((entry.ip, entry.port))
                    if instance is None or not instance.healthy:
                        raise Broken(NO_FLAP, f"{subscriber.name} at {at}: {entry.ip} is {instance}")

    def minority(self, node, before: int) -> None:
        """Check that a long isolated replica has kept its catalog."""
        process = node.process
        if process is None:
            return
        left = process.catalog.services.instance_count
        if left < 0.5 * before:
            raise Broken(MINORITY, f"{node.name} had {before} instances, and has {left}")
        service = process.catalog.get_service(service_key(ANCHOR))
        shown = {i.ip for i in service.instances.values()} if service is not None else set()
        for publisher in self.publishers:
            for entry in publisher.entries:
                if entry.service == ANCHOR and entry.ip not in shown:
                    raise Broken(MINORITY, f"{node.name} has given up {entry.ip} of {publisher.name}")

    def dead_owner(self, lost) -> None:
        """Check that no replica shows instances that only a long dead replica owned."""
        for node in self.nodes:
            if node is not lost and node.process is not None:
                for ip in self.dead(node.process):
                    raise Broken(DEAD_OWNER, f"{node.name} still shows {ip}, of {lost.name}")

    def unattended(self, ips: list[str]) -> None:
        """Check that every replica still has the dead operator's instances."""
        for node in self.nodes:
            if node.process is not None and node.process.ready:
                shown = {i.ip for i in self._visible(node.process).values()}
                if lost := sorted(set(ips) - shown):
                    raise Broken(UNATTENDED, f"{node.name} has lost {lost}")

    # --- at the end ---

    def check(self, *, orderly: bool, latest: bool) -> None:
        """Check the final state, after all faults have ended and there was time to recover.

        Args:
            orderly: links delivered in order and once, so copies never differed.
            latest: whether the last change of a plain HTTP client must have survived.
        """
        processes = [n.process for n in self.nodes]
        for node, process in zip(self.nodes, processes, strict=True):
            if process is None or not process.ready:
                why = process.distro.readiness(0.0).reason.value if process else "not running"
                raise Broken(READY, f"{node.name} is not: {why}")
        self._agreement(processes)
        self._kept(processes, latest=latest)
        self._gone(processes)
        if orderly:
            for turn in (ClusterEvent.DIVERGED, ClusterEvent.LISTS_DIVERGED):
                for node, process in zip(self.nodes, processes, strict=True):
                    count = node.counts.get(turn, 0) + process.distro.outbox.event_counts[turn]
                    if count:
                        raise Broken(HONEST, f"{node.name} counted {turn.value} {count} times")

    def _agreement(self, processes) -> None:
        first = processes[0]
        for process in processes[1:]:
            mine = {s.origin: s.position_digest for s in first.distro.anti_entropy.available_streams()}
            theirs = {s.origin: s.position_digest for s in process.distro.anti_entropy.available_streams()}
            if mine != theirs:
                raise Broken(
                    AGREE, f"{first.node.name} has {mine}, {process.node.name} has {theirs} of the streams"
                )
            if self._visible(first) != self._visible(process):
                raise Broken(AGREE, _difference(first, process, self._visible))
            if first.catalog.catalog_digest != process.catalog.catalog_digest:
                raise Broken(AGREE, "equal lists have other digests")
            if first.catalog.pods.digest != process.catalog.pods.digest:
                raise Broken(AGREE, "other pods are closed or fenced")

    def _visible(self, process) -> dict:
        return {(s.key, k): i for s in process.catalog.services for k, i in s.instances.items()}

    def _kept(self, processes, *, latest: bool) -> None:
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
                        raise Broken(KEPT, f"{process.node.name} lacks {entry.ip} of {publisher.name}")
                    if not instance.healthy:
                        raise Broken(KEPT, f"{process.node.name} calls {entry.ip} unhealthy")
                    is_current = latest or isinstance(publisher, Publisher)
                    if instance.weight != entry.weight and is_current and not entry.owner:
                        raise Broken(KEPT, f"{process.node.name} has an old weight of {entry.ip}")
            for ip in self.dead(process):
                raise Broken(AGREE, f"{process.node.name} still shows {ip}, whose client is long dead")

    def dead(self, process) -> list[str]:
        """Return a dead client's instances that a replica still shows."""
        alive = {e.ip for p in self.publishers if p.alive for e in p.entries}
        return sorted({i.ip for i in self._visible(process).values()} - alive)

    def _ended(self) -> set[str]:
        if self.operator is None:
            return set()
        return {p.uid for p in self.operator.fenced_pods} | set(self.operator.closed_pods)

    def _gone(self, processes) -> None:
        for process in processes:
            for instance in self._visible(process).values():
                if instance.owner in self._ended():
                    raise Broken(GONE, f"{process.node.name} shows {instance.key}")


def _difference(one, other, visible) -> str:
    mine, theirs = visible(one), visible(other)
    odd = [k for k in {**mine, **theirs} if mine.get(k) != theirs.get(k)]
    return f"{one.node.name} and {other.node.name} differ in {[str(k[1]) for k in odd][:5]}"

"""Forwards the heartbeats of plain HTTP clients to the replica that should own their lease.

Each request from such a client can reach a different replica. The owner is chosen by rendezvous hashing over
the live replicas and takes the lease over at the next heartbeat, so leases migrate automatically when
membership changes. Registrations are not forwarded. The replica that receives a registration takes over the
lease and responds immediately.
"""

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.replication.core import membership
from rollbook_registry.replication.core.membership import Membership
from rollbook_registry.replication.core.messages import ForwardedHeartbeats, HttpHeartbeat
from rollbook_registry.replication.core.outbox import ClusterEvent, Outbox


class HeartbeatForwarder:
    """Collects heartbeats for other replicas and sends them in batches."""

    def __init__(self, membership: Membership, *, outbox: Outbox, catalog: Catalog) -> None:
        self._membership = membership
        self._outbox = outbox
        self._catalog = catalog
        # Keyed by the recipient and by whether this replica is relaying the heartbeats for another peer.
        self._batches: dict[tuple[int, bool], dict[HttpHeartbeat, None]] = {}

    def find_lease_owner(self, lease: LeaseId, now: float) -> int:
        return membership.choose_lease_owner(lease, self._membership.serving_replicas(now))

    def record_or_forward_heartbeat(self, lease: LeaseId, ref: EntryRef, *, term: int, now: float) -> None:
        known = self._catalog.get_lease(lease)
        owner = self.find_lease_owner(lease, now)
        held = known.find_entry(ref) if known is not None else None
        if (
            owner == self._membership.ordinal
            or known is None
            or held is None
            or known.origin == self._membership.ordinal
            or 0 < term < held.term
        ):
            # While this replica is still the lease's origin, apply the heartbeat locally even if it is also
            # forwarded. Invalid heartbeats take this path too, so that the catalog raises the error.
            self._catalog.http_instances.renew_http_instance(lease, ref, term=term, now=now)
        if owner != self._membership.ordinal:
            self._route_heartbeat(
                HttpHeartbeat(lease, ref), now, sender=self._membership.ordinal, relayed=False
            )

    def handle_forwarded_heartbeats(self, forward: ForwardedHeartbeats, now: float, *, sender: int) -> None:
        for heartbeat in forward.beats:
            self._route_heartbeat(heartbeat, now, sender=sender, relayed=forward.relayed)

    def send_heartbeat_batches(self) -> None:
        waiting, self._batches = self._batches, {}
        for (to, relayed), batch in waiting.items():
            self._outbox.send_to(to, ForwardedHeartbeats(beats=list(batch), relayed=relayed))

    def _route_heartbeat(self, heartbeat: HttpHeartbeat, now: float, *, sender: int, relayed: bool) -> None:
        """Deliver a heartbeat to the lease's owner, using at most one intermediate replica."""
        owner = self.find_lease_owner(heartbeat.lease, now)
        way = (
            None
            if relayed or owner in {self._membership.ordinal, sender}
            else self._membership.next_hop(owner, now)
        )
        if way is not None and way != sender:
            self._batches.setdefault((way, sender != self._membership.ordinal), {})[heartbeat] = None
            return
        try:
            self._catalog.http_instances.renew_http_instance(heartbeat.lease, heartbeat.ref, term=0, now=now)
        except Problem:
            # The lease has ended or has not been replicated here yet. If it has ended, the client finds out
            # at its next heartbeat.
            self._outbox.record_cluster_event(ClusterEvent.HEARTBEAT_UNKNOWN, sender)

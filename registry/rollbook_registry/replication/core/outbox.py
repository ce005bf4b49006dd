"""Buffers the protocol's outgoing messages and events until the replicator sends and logs them."""

from collections import Counter, deque
from enum import StrEnum
from typing import Final, NamedTuple

from rollbook_registry.replication.core.membership import Membership
from rollbook_registry.replication.core.messages import PeerMessage, RelayedMessage, encode_peer_message

MAX_PENDING_EVENTS: Final = 1000
"""Size of the event buffer. When it overflows, the oldest events are counted but not logged."""


class ClusterEvent(StrEnum):
    """A replication event. Its value is used as both the log event name and a metric label."""

    PEER_FOUND = "peer_found"
    PEER_LOST = "peer_lost"
    PEER_LEFT = "peer_left"
    PEER_REBOOTED = "peer_rebooted"
    PEER_REFUSED = "peer_refused"
    REFUSED_BY_PEER = "refused_by_peer"
    ORPHANED = "orphaned"  # a replica was lost, and its leases are frozen
    ADOPTED = "adopted"  # a lost replica has returned
    HIDDEN = "hidden"  # a lost replica's leases were removed from the instance lists
    HIDING_HELD_BACK = "hiding_held_back"  # orphans were kept because this replica may be isolated
    ISOLATED = "cut_off"  # no quorum for too long, so sessions are told to reconnect elsewhere
    PULLED_CHANGES = "pulled_changes"
    PULLED_ALL = "pulled_all"
    PULL_RETRIED = "pull_retried"
    PULL_GIVEN_UP = "pull_given_up"
    DIVERGED = "diverged"  # a copy differs from its origin at the same position
    LISTS_DIVERGED = "diverged_visibly"  # the leases match but the instance lists differ
    DISK_OVERRULED = "disk_overruled"  # a peer showed that restored leases had already ended
    HEARTBEAT_UNKNOWN = "beat_unknown"  # a forwarded heartbeat referred to an unknown instance
    READY = "ready"


class OutgoingMessage(NamedTuple):
    recipients: tuple[int, ...]
    message: PeerMessage


class ClusterEventRecord(NamedTuple):
    """An event waiting to be logged. ``number`` is a lease count, or the new rank for ``READY``."""

    event: ClusterEvent
    ordinal: int
    number: int


class Outbox:
    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._messages: list[OutgoingMessage] = []
        self._events: deque[ClusterEventRecord] = deque(maxlen=MAX_PENDING_EVENTS)
        self.event_counts: Counter[ClusterEvent] = Counter()

    def send_to(self, ordinal: int, message: PeerMessage) -> None:
        if self._membership.get_or_add_peer(ordinal).connected:
            self._messages.append(OutgoingMessage((ordinal,), message))

    def route_to(self, ordinal: int, message: PeerMessage, now: float) -> None:
        """Queue a request or response, through a third replica if the recipient is not linked."""
        hop = self._membership.next_hop(ordinal, now)
        if hop is None or hop == ordinal:
            self.send_to(ordinal, message)
        else:
            data = encode_peer_message(message)
            self.send_to(hop, RelayedMessage(sender=self._membership.ordinal, to=ordinal, data=data))

    def broadcast(self, message: PeerMessage) -> None:
        """Queue a message for every connected peer whose ``Hello`` has been accepted."""
        peers = self._membership.peers.values()
        to = tuple(p.ordinal for p in peers if p.connected and p.boot and not p.left)
        if to:
            self._messages.append(OutgoingMessage(to, message))

    def record_cluster_event(self, event: ClusterEvent, ordinal: int, number: int = 1) -> None:
        self.event_counts[event] += 1
        self._events.append(ClusterEventRecord(event, ordinal, number))

    def take_messages(self) -> list[OutgoingMessage]:
        taken, self._messages = self._messages, []
        return taken

    def take_cluster_events(self) -> list[ClusterEventRecord]:
        taken = list(self._events)
        self._events.clear()
        return taken

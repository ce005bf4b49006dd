"""The output of a session: messages to send, events to deliver, and requests that await a response."""

from typing import NamedTuple

from rollbook.events import Event
from rollbook.model import EntryRef
from rollbook.model.config_versions import ConfigRef
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern
from rollbook.protocol import ClientFrame


class PendingRegister(NamedTuple):
    refs: tuple[EntryRef, ...]


class PendingDeregister(NamedTuple):
    refs: tuple[EntryRef, ...]


class PendingClosePods(NamedTuple):
    uids: tuple[str, ...]


class PendingFencePods(NamedTuple):
    uids: tuple[str, ...]


class PendingSynced(NamedTuple):
    pass


class PendingSubscribe(NamedTuple):
    service: ServiceKey


class PendingFollow(NamedTuple):
    pattern: Pattern


class PendingConfig(NamedTuple):
    config: ConfigRef


type PendingRequest = (
    PendingRegister
    | PendingDeregister
    | PendingClosePods
    | PendingFencePods
    | PendingSynced
    | PendingSubscribe
    | PendingFollow
    | PendingConfig
    | None
)
"""A request in flight. ``None`` represents a barrier or release, whose response becomes an event."""


class Outbox:
    """The queues that all parts of a session share, so that messages and events keep their order.

    Attributes:
        is_connected: Whether messages can be sent. Queue a message only while this is true.
    """

    def __init__(self) -> None:
        self.is_connected = False
        self.frames: list[ClientFrame] = []
        self.events: list[Event] = []
        self.pending: dict[int, PendingRequest] = {}
        self._last_id = 0

    def add_request(self, request: PendingRequest) -> int:
        """Record a request until its response arrives, and return its ID."""
        self._last_id += 1
        self.pending[self._last_id] = request
        return self._last_id

    def allocate_id(self) -> int:
        """Return an ID for a request whose response is not tracked."""
        self._last_id += 1
        return self._last_id

    def on_disconnected(self) -> dict[int, PendingRequest]:
        """Discard the unsent messages, and return the requests that will never receive a response."""
        self.is_connected = False
        self.frames.clear()
        unanswered, self.pending = self.pending, {}
        return unanswered

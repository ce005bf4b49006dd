"""Subscribers, the limits on their subscriptions and patterns, and the state of each subscription."""

import dataclasses
import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from rollbook import protocol
from rollbook.errors import Problem, over_limit
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook.patterns import Pattern
from rollbook_common.api.caller_shares import CallerShare
from rollbook_common.api.split_callers import FULL_SUPPORT
from rollbook_common.program.pausable_computations import Steps, split_into_steps
from rollbook_registry.discovery.subscriptions.list_frames import NO_VERSION, EncodedList, ListEncoding
from rollbook_registry.naming.model.secret_metadata import omit_secrets
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service, no_service


class KnownList(NamedTuple):
    """The revision and digest of the instance list that a subscriber already has."""

    revision: str = ""
    digest: str = ""


NO_LIST: Final = KnownList()


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class Subscriber:
    """Base class for clients that receive frames through ``send_frame`` while they are not ``blocked``.

    Attributes:
        can_read: Returns whether the client can currently read a service.
        hides_secrets: Returns whether the client must currently receive a service without secret metadata.
        denied_names: The services that the client has subscribed to by name but cannot read.
        has_denied_matches: Whether a pattern has matched a service that the client cannot read.
        feeds_proxies: Whether the client passes its lists on to proxies that acknowledge nothing.
    """

    transport = "session"
    receives_deltas = True
    push_seconds = 15e-6
    """The approximate CPU time of a small push and its acknowledgment (see `push_rounds`)."""
    is_caller = True
    """Whether the client sends requests to the services that it subscribes to by name."""

    encoding: ListEncoding
    _: dataclasses.KW_ONLY
    max_subscriptions: float = math.inf
    max_patterns: float = math.inf
    blocked: bool = False
    feeds_proxies: bool = False
    subscriptions: dict[ServiceKey, Subscription] = dataclasses.field(default_factory=dict)
    patterns: tuple[Pattern, ...] = ()
    has_omitted_services: bool = False
    can_read: ServiceFilter = any_service
    hides_secrets: ServiceFilter = no_service
    denied_names: dict[ServiceKey, None] | None = None
    has_denied_matches: bool = False

    def send_frame(self, data: bytes) -> None:
        raise NotImplementedError

    def find_encoding(self, _key: ServiceKey, /) -> ListEncoding:
        """Return the encoding that this subscriber needs for the current version of a service."""
        return self.encoding

    def find_basis(self, _key: ServiceKey, /) -> int | None:
        """Return a number that changes whenever this subscriber's list does, if one is cheap to compute."""
        return None

    def encode_private_push(self, _key: ServiceKey, _revision: str, /) -> bytes | None:
        """Return a frame with this subscriber's private instances, or ``None`` to send the shared list."""
        return None

    def encode_large_list(self, snapshot: protocol.Snapshot) -> Steps[bytes]:
        """Return the same bytes as ``encoding.encode_frame``, reading all mutable state in the first step."""
        encode = protocol.FrameCodec(self.encoding.subprotocol).encode_frame
        key = ServiceKey(snapshot.namespace, snapshot.group, snapshot.service)
        hides_secrets = self.subscriptions[key].hides_secrets
        encoded: list[msgspec.Raw] = []
        for part in split_into_steps(snapshot.instances):
            encoded += map(msgspec.Raw, map(encode, map(omit_secrets, part) if hides_secrets else part))
            yield
        data = self.encoding.encode_frame(msgspec.structs.replace(snapshot, instances=encoded))
        yield
        return data

    def call_later(self, seconds: float, callback: Callable[[], None]) -> object:
        raise NotImplementedError

    def handle_ack_timeout(self, key: ServiceKey, seconds: float) -> None: ...

    def hold_requests(self) -> None:
        """Make the client's further subscription requests wait, because one has not finished yet."""

    def release_requests(self) -> None:
        """Continue with the requests that arrived after :meth:`hold_requests`."""

    def describe_client(self) -> tuple[str, str]:
        """Return the client's display name and IP address."""
        return "", ""

    def describe_split_support(self, _: ServiceKey, /) -> str:
        """Return how far the client follows traffic splits, as a value of ``SplitCaller.support``."""
        return FULL_SUPPORT

    def describe_share(self, _: ServiceKey, /) -> CallerShare | None:
        """Describe how a Nacos client follows weight overrides, slow start, and zones, if any apply."""
        return None

    def list_registered_services(self) -> Iterable[ServiceKey]:
        """Return the services in which the client has registered instances."""
        return ()

    def matches_any_pattern(self, key: ServiceKey) -> bool:
        return any(pattern.matches(key) for pattern in self.patterns)

    def admit_match(self, key: ServiceKey) -> bool:
        """Return whether the client can read a service that matches one of its patterns."""
        if self.can_read is any_service or self.can_read(key):
            return True
        self.has_denied_matches = True
        return False

    def check_room_for_pattern(self, pattern: Pattern) -> None:
        if len(self.patterns) >= self.max_patterns and pattern not in self.patterns:
            raise over_limit(
                f"a session can subscribe to at most {self.max_patterns} patterns",
                "--max-patterns",
                self.max_patterns,
            )

    def has_room_for(self, key: ServiceKey) -> bool:
        return key in self.subscriptions or len(self.subscriptions) < self.max_subscriptions


def subscription_limit_error(subscriber: Subscriber, effect: str) -> Problem:
    limit = subscriber.max_subscriptions
    return over_limit(
        f"{effect}: a session can have at most {limit} subscriptions", "--max-subscriptions", limit
    )


class Topic(EncodedList):
    """A service that has at least one subscription.

    Attributes:
        round_seconds: The estimated CPU time of the pushes since the latest round began (see `push_rounds`).
        last_push_at: Time of the last of those pushes.
        pause_ends_at: When the current pause ends if it is not extended, or 0 if there is no pause.
        known_instances: The instances that callers may be using, or ``None`` if no pause may be extended.
    """

    __slots__ = ("key", "known_instances", "last_push_at", "pause_ends_at", "round_seconds", "subscriptions")

    def __init__(self, key: ServiceKey) -> None:
        super().__init__()
        self.key = key
        self.round_seconds = self.last_push_at = self.pause_ends_at = 0.0
        self.known_instances: dict[InstanceKey, Instance] | None = None
        self.subscriptions: dict[Subscription, None] = {}


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class Subscription:
    """One subscriber's delivery state for one service.

    Attributes:
        by_name: Whether the client subscribed explicitly, rather than only through a pattern.
        hides_secrets: Whether the client's current list omits secret metadata. Deltas must then omit it too.
        sent_version: The last version sent. A frame is in flight while this differs from ``acked_version``.
        sent_digest: The digest of the last `FullListFrame` sent, or ``None`` if the client may have another
            list.
        sent_basis: The basis of that frame.
        changed_at: Time of the change that is in flight or is next to be sent.
        pending_at: Time of the first change that is waiting behind the frame in flight.
    """

    subscriber: Subscriber
    topic: Topic
    by_name: bool = False
    ended: bool = False
    hides_secrets: bool = False
    sent_version: int = NO_VERSION
    acked_version: int = NO_VERSION
    sent_basis: int | None = None
    sent_digest: int | None = None
    changed_at: float | None = None
    pending_at: float | None = None

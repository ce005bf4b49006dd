"""Scheduling of UDP pushes for Nacos 1.x clients, which support no other push transport.

This module performs no I/O. The socket asks it for datagrams that are due and reports acknowledgments back.
While a push is unacknowledged, later changes are coalesced into the next one. A change that does not affect
the list is not pushed to the clients that have acknowledged that list.

Each datagram contains the full instance list and a token that increases with every new list. The client
echoes the token in its acknowledgment. If it acknowledges an older token, the network may have reordered the
datagrams, so the newest list is sent again, once per token. The client's next poll repairs any other case.

UDP source addresses can be spoofed, so the design limits reflection and amplification attacks. Only an HTTP
request can create a subscription, and only for its own source address. Each acknowledgment triggers at most
one push, and an unresponsive client receives only a limited number of retries.
"""

import dataclasses
import ipaddress
from collections.abc import Callable, Collection, Hashable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, NamedTuple, Protocol

from rollbook.errors import bad_value, over_limit
from rollbook.model.identifiers import ServiceKey
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service

MAX_DATAGRAM_BYTES: Final = 65_507
"""Maximum UDP payload: 65,535 bytes minus the IPv4 and UDP headers."""

MAX_CACHED_BYTES: Final = 16 * 1024 * 1024
"""Maximum total size of the datagrams that are kept for other subscribers and for retries."""

MIN_PORT: Final = 1024
"""Lowest allowed client port, so that the registry cannot be tricked into sending to system services."""

MAX_PORT: Final = 65_535

_BROADCAST: Final = ipaddress.IPv4Address("255.255.255.255")

MAX_REMEMBERED_TOKENS: Final = 8
"""Number of recent tokens per subscription for which late acknowledgments are recognized."""


class UdpPushLimits(NamedTuple):
    """Limits and timeouts for UDP subscriptions.

    Attributes:
        time_to_live: Seconds that a subscription lasts after the client's most recent request.
        retry_interval: Seconds to wait before repeating an unacknowledged push.
        max_attempts: Number of unacknowledged pushes after which a subscription is dropped.
        ip_version: IP version of the socket.
        allows_loopback: Whether loopback addresses can subscribe.
    """

    time_to_live: float = 30.0
    retry_interval: float = 1.0
    max_attempts: int = 3
    max_subscriptions: int = 20_000
    max_per_address: int = 1000
    ip_version: int = 4
    allows_loopback: bool = False


class UdpPushOutcome(StrEnum):
    """Values of the ``outcome`` label of ``rollbook_udp_pushes_total``."""

    SENT = "sent"
    REPEATED = "repeated"
    COALESCED = "conflated"
    ACKNOWLEDGED = "acknowledged"
    STALE = "stale"  # the client acknowledged an older push
    UNKNOWN = "unknown"  # the datagram does not match any push
    TOO_LARGE = "too_large"
    FORGOTTEN = "forgotten"  # the subscription was dropped after too many unacknowledged pushes
    ERROR = "error"  # the operating system could not deliver a datagram


class UdpPushMeter(Protocol):
    def observe_push_time(self, seconds: float) -> None: ...

    def count_push_outcome(self, outcome: UdpPushOutcome) -> None: ...


class Datagram(NamedTuple):
    address: str
    port: int
    data: bytes


@dataclass(slots=True, eq=False)
class PushFeed:
    """The encoded instance list that all subscriptions with the same service and query share."""

    service: ServiceKey
    query: Any  # a hashable value that only the encoder interprets
    subscriptions: dict[tuple[str, int], UdpSubscription] = field(default_factory=dict)
    is_current: bool = False
    token: int = 0
    digest: int | None = None
    data: bytes | None = None  # None if the list does not fit in a datagram, or has been evicted
    is_oversized: bool = False


@dataclass(slots=True, eq=False)
class UdpSubscription:
    """A client's subscription to one feed.

    Attributes:
        can_read: Checked before each push, because the client's credentials or roles may have been revoked.
        tokens: Tokens of the pushes that can still be acknowledged, oldest first.
        acked_token: The token of the list that the client is known to have, or 0.
        needs_resend: Whether another list may have replaced the acknowledged one since the last push.
        changed_at: Time of the earliest change included in the current push.
        pending_at: Time of the earliest change waiting for the next push, or ``None`` if there is none.
    """

    address: str
    port: int
    feed: PushFeed
    client_details: object = None
    can_read: ServiceFilter = any_service
    unanswered_pushes: int = 0
    tokens: dict[int, None] = field(default_factory=dict)
    acked_token: int = 0
    needs_resend: bool = False
    changed_at: float = 0.0
    pending_at: float | None = None


@dataclasses.dataclass(eq=False, repr=False)
class UdpSubscriptions:
    """Tracks all UDP subscriptions and decides which datagrams are due.

    Args:
        encode: Builds the datagram for a service, a query, and a token.
        digest_list: Returns the digest of the current list for a service and a query, or ``None``.
        schedule_send: Called when the result of :meth:`take_due_datagrams` or :meth:`next_send_at` may have
            changed.
        on_oversized: Called with the service when its list outgrows a datagram.
        first_token: The initial token. It must exceed all tokens used before a restart, so that late
            acknowledgments are not mistaken for new ones. It must not exceed 2 ** 53, because some clients
            parse numbers as doubles.
    """

    _encode: Callable[[ServiceKey, Any, int], bytes | None]
    _: dataclasses.KW_ONLY
    digest_list: Callable[[ServiceKey, Any], int | None] = lambda *_: None
    clock: Callable[[], float]
    schedule_send: Callable[[], None]
    meter: UdpPushMeter
    on_oversized: Callable[[ServiceKey], None]
    limits: UdpPushLimits
    first_token: int

    def __post_init__(self) -> None:
        self._last_token = self.first_token - 1
        self._cached_bytes = 0
        self._feeds: dict[ServiceKey, dict[Hashable, PushFeed]] = {}
        self._by_address: dict[str, int] = {}
        self._by_token: dict[tuple[str, int, int], UdpSubscription] = {}
        # The next two dictionaries are ordered by time, oldest first.
        self._last_requested_at: dict[UdpSubscription, float] = {}
        self._in_flight_since: dict[UdpSubscription, float] = {}
        self._ready: dict[UdpSubscription, None] = {}

    def __len__(self) -> int:
        return len(self._last_requested_at)

    def __iter__(self) -> Iterator[UdpSubscription]:
        return (s for s in self._last_requested_at if s.can_read(s.feed.service))

    @property
    def services(self) -> Collection[ServiceKey]:
        """A live view of the services that have subscriptions."""
        return self._feeds.keys()

    def find_subscriptions(self, service: ServiceKey) -> Iterator[UdpSubscription]:
        for feed in self._feeds.get(service, {}).values():
            yield from (s for s in feed.subscriptions.values() if s.can_read(service))

    def get_waiting_time(self, subscription: UdpSubscription) -> float | None:
        """Return the age in seconds of the oldest unacknowledged change, or ``None`` if there is none."""
        if subscription in self._ready or subscription in self._in_flight_since:
            return self.clock() - subscription.changed_at
        return None

    # --- subscriptions ---------------------------------------------------------------------------------

    def add_udp_subscription(
        self,
        service: ServiceKey,
        address: str,
        port: int,
        *,
        query: Hashable = "",
        client_details: object = None,
        can_read: ServiceFilter = any_service,
    ) -> None:
        """Create or renew the subscription for the source address of an HTTP request.

        No push is scheduled, because the response to that request already contains the list.
        """
        address = self._check_push_address(address, port)
        feeds = self._feeds.get(service, {})
        feed = feeds.get(query)
        subscription = feed.subscriptions.get((address, port)) if feed is not None else None
        if subscription is None:
            self._check_subscription_limits(address)
            if feed is None:
                feed = self._feeds.setdefault(service, feeds)[query] = PushFeed(service, query)
            subscription = feed.subscriptions[address, port] = UdpSubscription(address, port, feed)
            self._by_address[address] = self._by_address.get(address, 0) + 1
        elif subscription.pending_at is not None or subscription in self._ready:
            # The response contains a list that has not been pushed. If the service changes back, the
            # previous list must be pushed again, even though the client has acknowledged it.
            subscription.needs_resend = True
        subscription.client_details, subscription.can_read = client_details, can_read
        self._last_requested_at.pop(subscription, None)
        self._last_requested_at[subscription] = self.clock()
        if len(self._last_requested_at) == 1:
            self.schedule_send()

    def _check_push_address(self, text: str, port: int) -> str:
        if not MIN_PORT <= port <= MAX_PORT:
            raise bad_value("udp port", port, f"a port number between {MIN_PORT} and {MAX_PORT}")
        version, loopback = self.limits.ip_version, self.limits.allows_loopback
        accepted = f"a unicast IPv{version} address" + ("" if loopback else " that is not a loopback address")
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            raise bad_value("udp address", text, accepted) from None
        if (
            address.version != version
            or address.is_multicast
            or address.is_unspecified
            or address == _BROADCAST
            or (isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None)
            or (address.is_loopback and not loopback)
        ):
            raise bad_value("udp address", text, accepted)
        return str(address)

    def _check_subscription_limits(self, address: str) -> None:
        limits = self.limits
        if self._by_address.get(address, 0) >= limits.max_per_address:
            raise over_limit(
                f"{address} has reached the limit of {limits.max_per_address} UDP subscriptions per address",
                "--max-udp-per-address",
                limits.max_per_address,
            )
        if len(self._last_requested_at) >= limits.max_subscriptions:
            raise over_limit(
                f"the registry has reached its limit of {limits.max_subscriptions} UDP subscriptions",
                "--max-udp-subscriptions",
                limits.max_subscriptions,
            )

    def _remove_subscription(self, subscription: UdpSubscription) -> None:
        feed, address = subscription.feed, subscription.address
        for token in subscription.tokens:
            del self._by_token[address, subscription.port, token]
        del self._last_requested_at[subscription]
        self._ready.pop(subscription, None)
        self._in_flight_since.pop(subscription, None)
        self._by_address[address] -= 1
        if not self._by_address[address]:
            del self._by_address[address]
        del feed.subscriptions[address, subscription.port]
        if not feed.subscriptions:
            feeds = self._feeds[feed.service]
            del feeds[feed.query]
            if not feeds:
                del self._feeds[feed.service]

    # --- changes ---------------------------------------------------------------------------------------

    def schedule_service_pushes(self, service: ServiceKey) -> None:
        feeds = self._feeds.get(service)
        if feeds is None:
            return
        now = self.clock()
        for feed in feeds.values():
            feed.is_current = False
            for subscription in feed.subscriptions.values():
                if self._schedule_udp_push(subscription, now):
                    self.meter.count_push_outcome(UdpPushOutcome.COALESCED)
        self.schedule_send()

    def handle_udp_ack(self, address: str, port: int, token: int) -> None:
        subscription = self._by_token.get((address, port, token))
        if subscription is None:
            self.meter.count_push_outcome(UdpPushOutcome.UNKNOWN)
            return
        subscription.unanswered_pushes = 0
        newest = next(reversed(subscription.tokens))
        if token != newest:
            subscription.needs_resend = True
            # Resend only once per stale token, because the acknowledgment may be spoofed.
            self.meter.count_push_outcome(UdpPushOutcome.STALE)
            del subscription.tokens[token], self._by_token[address, port, token]
            self._schedule_udp_push(subscription, self.clock())
            self.schedule_send()
        elif subscription in self._in_flight_since:
            subscription.acked_token = token
            self.meter.count_push_outcome(UdpPushOutcome.ACKNOWLEDGED)
            self.meter.observe_push_time(self.clock() - subscription.changed_at)
            del self._in_flight_since[subscription]
            if subscription.pending_at is not None:
                self._schedule_udp_push(subscription, subscription.pending_at)
                self.schedule_send()

    def _schedule_udp_push(self, subscription: UdpSubscription, changed_at: float) -> bool:
        """Schedule a push, and return whether the change was coalesced with another one."""
        if subscription in self._ready:
            return True
        if subscription not in self._in_flight_since:
            subscription.changed_at, subscription.pending_at = changed_at, None
            self._ready[subscription] = None
            return False
        if subscription.pending_at is None:
            subscription.pending_at = changed_at
        return True

    # --- sending ---------------------------------------------------------------------------------------

    def take_due_datagrams(self) -> Iterator[Datagram]:
        """Yield the datagrams that are due. They are encoded lazily, so the caller can stop at any point."""
        now = self.clock()
        self._expire_subscriptions(now)
        while self._ready:
            subscription = next(iter(self._ready))
            del self._ready[subscription]
            feed = subscription.feed
            if not subscription.can_read(feed.service):
                self._remove_subscription(subscription)  # the client's next successful poll restores it
                continue
            if not feed.is_current or (feed.data is None and not feed.is_oversized):
                self._encode_feed(feed)
            subscription.pending_at = None
            if subscription.acked_token == feed.token and not subscription.needs_resend:
                continue
            subscription.acked_token, subscription.needs_resend = 0, False
            if feed.data is None:
                self.meter.count_push_outcome(UdpPushOutcome.TOO_LARGE)
                continue
            self._remember_token(subscription, feed.token)
            self.meter.count_push_outcome(
                UdpPushOutcome.REPEATED if subscription.unanswered_pushes else UdpPushOutcome.SENT
            )
            subscription.unanswered_pushes += 1
            self._in_flight_since[subscription] = now
            yield Datagram(subscription.address, subscription.port, feed.data)

    def next_send_at(self) -> float | None:
        """Return the time of the next push, retry, or expiry, or ``None`` if nothing is scheduled."""
        if self._ready:
            return self.clock()
        due = []
        if self._in_flight_since:
            due.append(next(iter(self._in_flight_since.values())) + self.limits.retry_interval)
        if self._last_requested_at:
            due.append(next(iter(self._last_requested_at.values())) + self.limits.time_to_live)
        return min(due, default=None)

    def _expire_subscriptions(self, now: float) -> None:
        while self._last_requested_at:
            subscription, since = next(iter(self._last_requested_at.items()))
            if since + self.limits.time_to_live > now:
                break
            self._remove_subscription(subscription)
        while self._in_flight_since:
            subscription, since = next(iter(self._in_flight_since.items()))
            if since + self.limits.retry_interval > now:
                break
            if subscription.unanswered_pushes >= self.limits.max_attempts:
                self.meter.count_push_outcome(UdpPushOutcome.FORGOTTEN)
                self._remove_subscription(subscription)
            else:
                del self._in_flight_since[subscription]
                self._ready[subscription] = None

    def _encode_feed(self, feed: PushFeed) -> None:
        if self._cached_bytes > MAX_CACHED_BYTES:
            self._evict_datagrams()
        if not feed.is_current:  # an evicted list keeps its token, so that acknowledgments remain valid
            digest = self.digest_list(feed.service, feed.query)
            if digest is None or digest != feed.digest:
                self._last_token += 1
                feed.token, feed.digest = self._last_token, digest
        data = self._encode(feed.service, feed.query, feed.token)
        fits = data is not None and len(data) <= MAX_DATAGRAM_BYTES
        feed.is_current, feed.data = True, data if fits else None
        self._cached_bytes += len(feed.data or b"")
        if not (fits or feed.is_oversized):
            self.on_oversized(feed.service)
        feed.is_oversized = not fits

    def _evict_datagrams(self) -> None:
        self._cached_bytes = 0
        for feeds in self._feeds.values():
            for feed in feeds.values():
                feed.data = None

    def _remember_token(self, subscription: UdpSubscription, token: int) -> None:
        tokens, address, port = subscription.tokens, subscription.address, subscription.port
        if token in tokens:
            return
        tokens[token] = None
        self._by_token[address, port, token] = subscription
        if len(tokens) > MAX_REMEMBERED_TOKENS:
            oldest = next(iter(tokens))
            del tokens[oldest], self._by_token[address, port, oldest]

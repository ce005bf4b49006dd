"""Subscriptions of sessions and Nacos gRPC clients, and the delivery of changes to them.

A change only marks its service as dirty, so publishers never wait for subscribers. ``send_pending`` later
sends a bounded number of frames per call, skipping subscribers that are blocked by flow control.

Each subscription has at most one frame in flight. Once the subscriber acknowledges that frame, it receives
all subsequent changes as a single delta, or the full list if it is too far behind.

A **notice** is a frame queued for one particular subscriber, such as its initial list. Subscribing to a
**pattern** creates a subscription for every matching service, including services that are created later.
``PatternWork`` spreads the matching over several event loop iterations if there is a lot of it.

A subscription exists only while the subscriber can read the service. Denied names and patterns are
remembered, so that ``recheck_access`` can start their subscriptions when access is granted.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, deque
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.digest import format_digest
from rollbook_common.program.wording import format_count
from rollbook_registry.discovery.subscriptions.list_frames import NO_VERSION, EncodedList, ListFrames
from rollbook_registry.discovery.subscriptions.pattern_work import (
    SUBSCRIPTION_COST,
    PatternWork,
    estimate_match_cost,
)
from rollbook_registry.discovery.subscriptions.progress import (
    ClientSubscription,
    SubscriberProgress,
    summarize_subscribers,
)
from rollbook_registry.discovery.subscriptions.version_barriers import VersionBarriers
from rollbook_registry.naming.durable_records import DEFAULT_SUBSCRIBER_SETTINGS
from rollbook_registry.naming.service_filter import any_service
from rollbook_registry.runtime.steps import finish_steps, sort_in_steps

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from rollbook.model.identifiers import ServiceKey
    from rollbook.patterns import Pattern
    from rollbook_registry.discovery.subscriptions.list_frames import ListEncoding
    from rollbook_registry.discovery.subscriptions.progress import SubscriberReport
    from rollbook_registry.naming.durable_records import SubscriberSettings
    from rollbook_registry.naming.events import ServiceChanged, ServiceRemoved
    from rollbook_registry.naming.service_filter import ServiceFilter
    from rollbook_registry.naming.services import Service
    from rollbook_registry.runtime.steps import Steps


class KnownList(NamedTuple):
    """The revision and digest of the instance list that a subscriber already has."""

    revision: str = ""
    digest: str = ""


_NO_LIST = KnownList()

SUBSCRIPTIONS_STARTED_AT_ONCE = 1000
"""The number of subscriptions that a pattern can start before it postpones the rest."""


class Subscriber:
    """Base class for clients that receive frames through ``send_frame`` while they are not ``blocked``.

    Attributes:
        can_read: Returns whether the client can currently read a service.
        denied_names: The services that the client has subscribed to by name but cannot read.
        has_denied_matches: Whether a pattern has matched a service that the client cannot read.
    """

    transport = "session"
    is_caller = True
    """Whether the client sends requests to the services that it subscribes to by name."""

    __slots__ = (
        "blocked",
        "can_read",
        "denied_names",
        "encoding",
        "has_denied_matches",
        "has_omitted_services",
        "max_patterns",
        "max_subscriptions",
        "patterns",
        "subscriptions",
    )

    def __init__(
        self, encoding: ListEncoding, *, max_subscriptions: float = math.inf, max_patterns: float = math.inf
    ) -> None:
        self.encoding = encoding
        self.max_subscriptions = max_subscriptions
        self.max_patterns = max_patterns
        self.blocked = False
        self.subscriptions: dict[ServiceKey, _Subscription] = {}
        self.patterns: tuple[Pattern, ...] = ()
        self.has_omitted_services = False
        self.can_read: ServiceFilter = any_service
        self.denied_names: dict[ServiceKey, None] | None = None
        self.has_denied_matches = False

    def send_frame(self, data: bytes) -> None:
        raise NotImplementedError

    def handle_ack_timeout(self, key: ServiceKey, seconds: float) -> None: ...

    def hold_requests(self) -> None:
        """Make the client's further subscription requests wait, because one has not finished yet."""

    def release_requests(self) -> None:
        """Continue with the requests that arrived after :meth:`hold_requests`."""

    def describe_client(self) -> tuple[str, str]:
        """Return the client's display name and IP address."""
        return "", ""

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
            raise Problem(
                "limit_reached",
                f"a session can subscribe to at most {self.max_patterns} patterns (--max-patterns)",
            )

    def has_room_for(self, key: ServiceKey) -> bool:
        return key in self.subscriptions or len(self.subscriptions) < self.max_subscriptions


class _Topic(EncodedList):
    """A service that has at least one subscription."""

    __slots__ = ("key", "subscriptions")

    def __init__(self, key: ServiceKey) -> None:
        super().__init__()
        self.key = key
        self.subscriptions: dict[_Subscription, None] = {}


class _Subscription:
    """One subscriber's delivery state for one service.

    Attributes:
        by_name: Whether the client subscribed explicitly, rather than only through a pattern.
        sent_version: The last version sent. A frame is in flight while this differs from ``acked_version``.
        changed_at: Time of the change that is in flight or is next to be sent.
        pending_at: Time of the first change that is waiting behind the frame in flight.
    """

    __slots__ = (
        "acked_version",
        "by_name",
        "changed_at",
        "ended",
        "pending_at",
        "sent_version",
        "subscriber",
        "topic",
    )

    def __init__(self, subscriber: Subscriber, topic: _Topic) -> None:
        self.subscriber = subscriber
        self.topic = topic
        self.by_name = False
        self.ended = False
        self.sent_version = NO_VERSION
        self.acked_version = NO_VERSION
        self.changed_at: float | None = None
        self.pending_at: float | None = None


class _ChangeDelivery(NamedTuple):
    """A partially delivered change, with the subscriptions that have not received it yet."""

    topic: _Topic
    changed_at: float
    subscriptions: Iterator[_Subscription]


class _Notice(enum.Enum):
    LIST = enum.auto()
    """Send the full list or a delta."""
    REMOVED = enum.auto()
    """Report that a service that was subscribed only through a pattern no longer exists."""
    OMITTED = enum.auto()
    """Report that a service matches a pattern, but the subscriber has reached its subscription limit."""
    DENIED = enum.auto()
    """Report that the subscriber can no longer read a service."""


class Subscriptions(ListFrames):
    """Tracks all subscriptions and decides which frames to send.

    ``on_acknowledged`` receives the latency, in seconds, from a change to each acknowledgment.
    ``on_coalesced`` receives the number of subscribers for which a change was merged into a later one.
    ``on_pending`` is called once when frames become ready to send. ``SessionServer`` uses it to schedule
    :meth:`send_pending` for the next event loop iteration.
    """

    def __init__(
        self,
        *,
        boot: str,
        get_service: Callable[[ServiceKey], Service | None],
        services_in: Callable[[str], Iterable[Service]],
        wall: Callable[[], float],
        clock: Callable[[], float],
        on_acknowledged: Callable[[float], None],
        on_coalesced: Callable[[int], None],
        get_settings: Callable[[ServiceKey], SubscriberSettings] = lambda _: DEFAULT_SUBSCRIBER_SETTINGS,
    ) -> None:
        super().__init__(boot, get_settings)
        self._get_service = get_service
        self._services_in = services_in
        self._wall = wall
        self._clock = clock
        self._on_acknowledged = on_acknowledged
        self._on_coalesced = on_coalesced
        self.on_pending: Callable[[], None] = lambda: None
        self.describe_udp_subscriptions: Callable[[ServiceKey | None, str], Iterable[ClientSubscription]] = (
            lambda *_: ()
        )
        """Returns the UDP subscriptions for a service or for a client address."""
        self.udp_services: Collection[ServiceKey] = ()
        self._flush_requested = False
        self._topics: dict[ServiceKey, _Topic] = {}
        self._changed_topics: dict[_Topic, float] = {}
        self._delivery: _ChangeDelivery | None = None
        self._notices: dict[Subscriber, dict[ServiceKey, _Notice]] = {}
        self._ready_subscribers: dict[Subscriber, None] = {}
        """Subscribers that have queued notices and are not blocked."""
        self._patterns: dict[str, dict[Pattern, dict[Subscriber, None]]] = {}
        """The subscribers to each pattern, grouped by namespace."""
        self._pattern_work = PatternWork(self._request_flush)
        self._new_services: deque[ServiceKey] = deque()
        """Services that have not been compared with all patterns yet. A job is running unless it is empty."""
        self._scans: dict[object, tuple[str, list[ServiceKey]]] = {}
        """The namespace of each running scan, and the services that it has yet to compare."""
        self._refilling: set[Subscriber] = set()
        """Subscribers for which a job is subscribing to omitted services."""
        self._restricted: dict[Subscriber, None] = {}
        """Subscribers whose access depends on roles."""
        self._barriers: VersionBarriers[_Subscription] = VersionBarriers()
        self._unacknowledged: dict[_Subscription, float] = {}
        """The send time of each unacknowledged frame, oldest first."""
        self._watchers: dict[ServiceKey, dict[object, Callable[[], None]]] = {}
        self.count_by_transport: Counter[str] = Counter()
        self.pattern_count = 0

    @property
    def subscription_count(self) -> int:
        return self.count_by_transport.total()

    # --- subscribing -----------------------------------------------------------------------------------

    def subscribe_service(
        self, subscriber: Subscriber, key: ServiceKey, *, revision: str, digest: str
    ) -> None:
        """Subscribe to a service by name.

        ``revision`` and ``digest`` identify the list that the subscriber already has, if any.

        Raises:
            Problem: 429 ``limit_reached`` if the subscriber has too many subscriptions.
        """
        if not subscriber.has_room_for(key):
            raise _subscription_limit_error(subscriber, f"cannot subscribe to {key}")
        if subscriber.can_read is not any_service:
            self._restricted[subscriber] = None
        self._start_subscription(subscriber, key, KnownList(revision, digest)).by_name = True

    def remember_denied(self, subscriber: Subscriber, key: ServiceKey) -> None:
        """Subscribe to a service by name as soon as the subscriber can read it."""
        denied = subscriber.denied_names = subscriber.denied_names or {}
        if len(denied) < subscriber.max_subscriptions:
            denied[key] = None
            self._restricted[subscriber] = None

    def recheck_access(self) -> None:
        """End the subscriptions that are no longer allowed, and start the ones that are allowed again."""
        self._pattern_work.cancel_jobs(self._restricted)
        self._pattern_work.start_job(self._restricted, self._recheck_subscribers())

    def _recheck_subscribers(self) -> Steps[None]:
        for subscriber in list(self._restricted):
            for key in [*subscriber.subscriptions, *(subscriber.denied_names or ())]:
                self._recheck_service(subscriber, key)
                if self._pattern_work.spend(SUBSCRIPTION_COST):
                    yield
            if subscriber.has_denied_matches and subscriber in self._restricted:
                subscriber.has_denied_matches, subscriber.has_omitted_services = False, True
                self._subscribe_omitted(subscriber)
            if self._pattern_work.spend(SUBSCRIPTION_COST):
                yield

    def _recheck_service(self, subscriber: Subscriber, key: ServiceKey) -> None:
        subscription, denied = subscriber.subscriptions.get(key), subscriber.denied_names
        if subscriber.can_read(key):
            if denied and key in denied and subscriber.has_room_for(key):
                del denied[key]
                self._start_subscription(subscriber, key, _NO_LIST).by_name = True
        elif subscription is not None:
            self._end_subscription(subscription)
            subscriber.has_denied_matches = bool(subscriber.patterns)
            if subscription.by_name:
                self.remember_denied(subscriber, key)
            if subscriber.transport == "session":  # the Nacos protocol has no such message
                self._queue_notice(subscriber, key, _Notice.DENIED)

    def renew_pattern_match(
        self, subscriber: Subscriber, key: ServiceKey, *, revision: str, digest: str
    ) -> None:
        """Resynchronize a service that was subscribed through a pattern, as :meth:`subscribe_service` does.

        If the subscription no longer exists, the subscriber receives a removal notice instead.
        """
        if key in subscriber.subscriptions:
            self._start_subscription(subscriber, key, KnownList(revision, digest))
        elif len(self._notices.get(subscriber, ())) >= subscriber.max_subscriptions:
            # Bound the notice queue, in case a client requests made-up names and never reads the responses.
            raise _subscription_limit_error(subscriber, f"cannot subscribe to {key}")
        else:
            self._queue_notice(subscriber, key, _Notice.REMOVED)

    def _start_subscription(
        self, subscriber: Subscriber, key: ServiceKey, known_list: KnownList
    ) -> _Subscription:
        subscription = subscriber.subscriptions.get(key)
        if subscription is None:
            topic = self._topics.get(key)
            if topic is None:
                topic = self._topics[key] = _Topic(key)
            subscription = subscriber.subscriptions[key] = _Subscription(subscriber, topic)
            topic.subscriptions[subscription] = None
            self.count_by_transport[subscriber.transport] += 1
            self._discard_notice(subscriber, key)
        revision, digest = known_list
        service = self._get_service(key)
        current_digest, current_version = (service.digest, service.version) if service else (0, 0)
        known_version = self.parse_revision(revision) if revision else None
        self._unacknowledged.pop(subscription, None)
        subscription.changed_at = subscription.pending_at = None
        if digest and digest == format_digest(current_digest):
            subscription.sent_version = subscription.acked_version = current_version
            self._discard_notice(subscriber, key)
            self._barriers.acknowledge_version(subscription, current_version)
        else:
            # A current version with a different digest means that the subscriber's copy is corrupt, so it
            # needs the full list.
            if known_version is None or known_version == current_version or not digest:
                known_version = NO_VERSION
            subscription.sent_version = subscription.acked_version = known_version
            self._queue_notice(subscriber, key, _Notice.LIST)
        return subscription

    def run_request(self, subscriber: Subscriber, request: Steps[None]) -> None:
        """Run a request that matches patterns. If it has to pause, the subscriber's later requests wait."""
        is_held = False

        def run() -> Steps[None]:
            yield from request
            if is_held:
                subscriber.release_requests()

        if not self._pattern_work.start_job(subscriber, run()):
            is_held = True
            subscriber.hold_requests()

    def find_matching_services(self, pattern: Pattern) -> Steps[list[ServiceKey]]:
        """Return the services that match a pattern, including any that are created between the steps."""
        spend, cost = self._pattern_work.spend, estimate_match_cost(pattern)
        if spend(1):
            yield
        # Skip services at version 0, which have settings but have never had instances.
        unchecked = [s.key for s in self._services_in(pattern.namespace) if s.version]
        found: list[ServiceKey] = []
        scan = object()
        self._scans[scan] = pattern.namespace, unchecked
        try:
            while unchecked:
                matching = []
                while unchecked:
                    if pattern.matches(key := unchecked.pop()):
                        matching.append(key)
                    if spend(cost):
                        yield
                found += yield from sort_in_steps(matching)
        finally:
            del self._scans[scan]
        return found

    def subscribe_pattern(
        self,
        subscriber: Subscriber,
        pattern: Pattern,
        known_lists: Mapping[ServiceKey, KnownList],
        matching: list[ServiceKey] | None = None,
        postponed: list[ServiceKey] | None = None,
    ) -> tuple[list[ServiceKey], Problem | None]:
        """Subscribe to all current and future services that match a pattern.

        If the subscription limit does not allow all of them, the services in ``known_lists`` take priority.
        This prevents a reconnecting client from losing its lists to services that were created while it was
        away. ``matching`` is the result of :meth:`find_matching_services`, if the caller has just run it.
        If there are many, ``postponed`` receives the services to pass to :meth:`start_postponed`.

        Returns:
            The matching services that are now subscribed, and an error if any had to be omitted.

        Raises:
            Problem: 429 ``limit_reached`` if the subscriber has too many patterns.
        """
        if pattern not in subscriber.patterns:
            subscriber.check_room_for_pattern(pattern)
            subscriber.patterns = (*subscriber.patterns, pattern)
            self._patterns.setdefault(pattern.namespace, {}).setdefault(pattern, {})[subscriber] = None
            self.pattern_count += 1
            if subscriber.can_read is not any_service:
                self._restricted[subscriber] = None
        if matching is None:
            matching = finish_steps(self.find_matching_services(pattern))
        subscribed = subscriber.subscriptions
        omitted = self._resume_known_lists(subscriber, known_lists)
        found = []
        room, started = subscriber.max_subscriptions - len(subscribed), 0
        for key in matching:
            if key in subscribed:
                found.append(key)
            elif key in known_lists or not subscriber.admit_match(key):
                continue
            elif started < room:
                if postponed is None or started < SUBSCRIPTIONS_STARTED_AT_ONCE:
                    self._start_subscription(subscriber, key, _NO_LIST)
                else:
                    postponed.append(key)
                started += 1
                found.append(key)
            else:
                omitted += 1
                subscriber.has_omitted_services = True
        self._pattern_work.spend(SUBSCRIPTION_COST * (len(known_lists) + len(found)))
        problem = None
        if omitted:
            problem = _subscription_limit_error(
                subscriber, f"cannot subscribe to {format_count(omitted, 'more service')} matching {pattern}"
            )
        return found, problem

    def _resume_known_lists(self, subscriber: Subscriber, known_lists: Mapping[ServiceKey, KnownList]) -> int:
        """Subscribe to the lists that the subscriber already has, and return how many had to be omitted."""
        omitted = 0
        for key, known_list in known_lists.items():
            if not subscriber.admit_match(key):
                self._queue_notice(subscriber, key, _Notice.DENIED)
            elif subscriber.has_room_for(key):
                self._end_if_service_removed(self._start_subscription(subscriber, key, known_list))
            else:
                omitted += 1
                self._omit_service(subscriber, key)
        return omitted

    def start_postponed(self, subscriber: Subscriber, keys: list[ServiceKey]) -> Steps[None]:
        """Start the remaining subscriptions of a pattern.

        The client already expects these lists, so it is told if a new service has taken the room for one.
        Barriers need not wait for a postponed subscription, because its first list will be a current one.
        """
        for key in keys:
            if self._pattern_work.spend(SUBSCRIPTION_COST):
                yield
            if not subscriber.admit_match(key):
                self._queue_notice(subscriber, key, _Notice.DENIED)
            elif not subscriber.has_room_for(key):
                self._omit_service(subscriber, key)
            elif key not in subscriber.subscriptions:
                self._start_subscription(subscriber, key, _NO_LIST)

    def _omit_service(self, subscriber: Subscriber, key: ServiceKey) -> None:
        subscriber.has_omitted_services = True
        self._queue_notice(subscriber, key, _Notice.OMITTED)

    def _subscribe_omitted(self, subscriber: Subscriber) -> None:
        """Subscribe to previously omitted pattern matches, as far as the subscription limit now allows."""
        if subscriber.has_omitted_services and subscriber not in self._refilling:
            self._pattern_work.start_job(subscriber, self._refill_subscriptions(subscriber))

    def _refill_subscriptions(self, subscriber: Subscriber) -> Steps[None]:
        self._refilling.add(subscriber)
        try:
            # More services can be omitted, and more room can become available, between the steps.
            while (
                subscriber.has_omitted_services
                and len(subscriber.subscriptions) < subscriber.max_subscriptions
            ):
                subscriber.has_omitted_services = False
                for pattern in subscriber.patterns:
                    yield from self._refill_from_pattern(subscriber, pattern)
                    if subscriber.has_omitted_services:
                        break
        finally:
            self._refilling.remove(subscriber)

    def _refill_from_pattern(self, subscriber: Subscriber, pattern: Pattern) -> Steps[None]:
        for key in (yield from self.find_matching_services(pattern)):
            if key in subscriber.subscriptions or self._get_service(key) is None:
                continue
            if self._pattern_work.spend(SUBSCRIPTION_COST):
                yield
            if subscriber not in self._patterns.get(pattern.namespace, {}).get(pattern, ()):
                return
            if not subscriber.admit_match(key):
                continue
            if not subscriber.has_room_for(key):
                subscriber.has_omitted_services = True
                return
            if key not in subscriber.subscriptions:
                self._start_subscription(subscriber, key, _NO_LIST)

    def unsubscribe_pattern(self, subscriber: Subscriber, pattern: Pattern) -> None:
        if pattern in subscriber.patterns:
            self._remove_pattern(subscriber, pattern)
            self.run_request(subscriber, self._end_unmatched(subscriber, pattern))

    def _end_unmatched(self, subscriber: Subscriber, removed: Pattern) -> Steps[None]:
        """End the subscriptions that existed only because of a pattern that has been removed."""
        cost = SUBSCRIPTION_COST + sum(map(estimate_match_cost, (removed, *subscriber.patterns)))
        for subscription in list(subscriber.subscriptions.values()):
            if self._pattern_work.spend(cost):
                yield
            key = subscription.topic.key
            if (
                not (subscription.by_name or subscription.ended)
                and removed.matches(key)
                and not subscriber.matches_any_pattern(key)
            ):
                self._end_subscription(subscription)
        self._subscribe_omitted(subscriber)

    def _remove_pattern(self, subscriber: Subscriber, pattern: Pattern) -> None:
        subscriber.patterns = tuple(p for p in subscriber.patterns if p != pattern)
        self.pattern_count -= 1
        patterns = self._patterns[pattern.namespace]
        subscribers = patterns[pattern]
        del subscribers[subscriber]
        if not subscribers:
            del patterns[pattern]
        if not patterns:
            del self._patterns[pattern.namespace]

    def unchanged_list_frame(self, key: ServiceKey, subscriber: Subscriber) -> protocol.Current | None:
        """Return the frame that confirms a subscriber is up to date, or ``None`` if a list will follow."""
        subscription = subscriber.subscriptions.get(key)
        service = self._get_service(key)
        if subscription is None or subscription.sent_version != (service.version if service else 0):
            return None
        return self.make_unchanged_frame(key, service)

    def unsubscribe_service(self, subscriber: Subscriber, key: ServiceKey) -> None:
        """Cancel an explicit subscription. The service stays subscribed if it also matches a pattern."""
        if subscriber.denied_names:
            subscriber.denied_names.pop(key, None)
        subscription = subscriber.subscriptions.get(key)
        if subscription is None:
            return
        subscription.by_name = False
        if subscriber.matches_any_pattern(key):
            self._end_if_service_removed(subscription)
        else:
            self._end_subscription(subscription)
        self._subscribe_omitted(subscriber)

    def _end_subscription(self, subscription: _Subscription) -> None:
        subscriber, topic = subscription.subscriber, subscription.topic
        subscription.ended = True
        del subscriber.subscriptions[topic.key]
        self._discard_notice(subscriber, topic.key)
        self._unacknowledged.pop(subscription, None)
        del topic.subscriptions[subscription]
        if not topic.subscriptions:
            del self._topics[topic.key]
            self._changed_topics.pop(topic, None)
        self.count_by_transport[subscriber.transport] -= 1
        self._barriers.stop_waiting(subscription)

    def remove_subscriber(self, subscriber: Subscriber) -> None:
        self._pattern_work.cancel_jobs(subscriber)
        self._restricted.pop(subscriber, None)
        subscriber.denied_names = None
        for pattern in subscriber.patterns:
            self._remove_pattern(subscriber, pattern)
        for subscription in list(subscriber.subscriptions.values()):
            self._end_subscription(subscription)
        self._notices.pop(subscriber, None)

    def _end_if_service_removed(self, subscription: _Subscription) -> None:
        """End a pattern-based subscription if its service no longer exists.

        The subscriber must first acknowledge the empty list, because barriers may be waiting for that. The
        subscription also stays during initial sync, when a missing service may still reappear.
        """
        subscriber, key = subscription.subscriber, subscription.topic.key
        if (
            not subscription.by_name
            and self.initial_sync_complete
            and self._get_service(key) is None
            and key not in self._notices.get(subscriber, ())
            and subscription.sent_version == subscription.acked_version
        ):
            self._end_subscription(subscription)
            self._queue_notice(subscriber, key, _Notice.REMOVED)

    def acknowledge_revision(self, subscriber: Subscriber, key: ServiceKey, revision: str) -> None:
        """Record an acknowledgment and queue any changes that were made in the meantime.

        Raises:
            Problem: 429 ``limit_reached`` if the subscriber has too many queued notices.
        """
        subscription = subscriber.subscriptions.get(key)
        if subscription is None:
            # The pattern that created this subscription has been removed, but another pattern may still
            # match.
            if subscriber.matches_any_pattern(key):
                self.renew_pattern_match(subscriber, key, revision=revision, digest="")
            return
        version = self.parse_revision(revision)
        if version is None or version != subscription.sent_version:
            return
        subscription.acked_version = version
        self._unacknowledged.pop(subscription, None)
        if subscription.changed_at is not None:
            self._on_acknowledged(self._clock() - subscription.changed_at)
            subscription.changed_at = None
        self._barriers.acknowledge_version(subscription, version)
        service = self._get_service(key)
        if (service.version if service else 0) != version:
            if subscription.pending_at is None:
                subscription.changed_at = self._changed_topics.get(subscription.topic)
            else:
                subscription.changed_at = subscription.pending_at
            subscription.pending_at = None
            self._queue_notice(subscriber, key, _Notice.LIST)
        elif service is None:
            self._end_if_service_removed(subscription)
            self._subscribe_omitted(subscriber)

    def overdue_acknowledgements(self, seconds: float) -> Iterator[tuple[Subscriber, ServiceKey, float]]:
        """Yield the subscriber, service, and send time of each frame still in flight after ``seconds``."""
        before = self._clock() - seconds
        for subscription, sent_at in self._unacknowledged.items():
            if sent_at > before:
                return
            yield subscription.subscriber, subscription.topic.key, sent_at

    def describe_subscribers(self, key: ServiceKey, limit: int) -> SubscriberReport:
        """Summarize a service's subscribers, listing at most ``limit`` of them individually."""
        others = (subscription.progress for subscription in self.describe_udp_subscriptions(key, ""))
        return summarize_subscribers([*self._iterate_progress(key), *others], limit)

    def list_subscribed_services(self) -> list[ServiceKey]:
        return [*self._topics, *(key for key in self.udp_services if key not in self._topics)]

    def count_callers(self, key: ServiceKey) -> int:
        """Count the clients that depend on a service. Pattern subscribers and long polls only observe it."""
        topic = self._topics.get(key)
        named = sum(s.by_name and s.subscriber.is_caller for s in topic.subscriptions) if topic else 0
        return named + sum(1 for _ in self.describe_udp_subscriptions(key, ""))

    def list_client_subscriptions(self, ip: str, limit: int) -> list[ClientSubscription]:
        """Return up to ``limit`` subscriptions held by clients at the given IP address."""
        subscribers = dict.fromkeys(
            s.subscriber for topic in self._topics.values() for s in topic.subscriptions
        )
        found = [
            ClientSubscription(service=subscription.topic.key, progress=self._describe_progress(subscription))
            for subscriber in subscribers
            if subscriber.describe_client()[1] == ip
            for subscription in subscriber.subscriptions.values()
        ]
        found += self.describe_udp_subscriptions(None, ip)
        return sorted(found, key=lambda subscription: subscription.service)[:limit]

    def _iterate_progress(self, key: ServiceKey) -> Iterator[SubscriberProgress]:
        topic = self._topics.get(key)
        for subscription in topic.subscriptions if topic else ():
            yield self._describe_progress(subscription)

    def _describe_progress(self, subscription: _Subscription) -> SubscriberProgress:
        subscriber, service = subscription.subscriber, self._get_service(subscription.topic.key)
        name, ip = subscriber.describe_client()
        is_current = subscription.acked_version == (service.version if service else 0)
        changed_at = subscription.changed_at
        return SubscriberProgress(
            name=name,
            ip=ip,
            registers=sorted(set(subscriber.list_registered_services())),
            transport=subscriber.transport,
            has_current_list=is_current,
            waiting_for=0.0 if is_current or changed_at is None else self._clock() - changed_at,
        )

    # --- changes ---------------------------------------------------------------------------------------

    def queue_service_change(self, change: ServiceChanged) -> None:
        key = change.service
        if key in self._watchers:
            for on_change in self._watchers.pop(key).values():
                on_change()
        topic = self._topics.get(key)
        if topic is not None:
            topic.changed_at = self._wall()
            self._changed_topics.setdefault(topic, self._clock())
            self._request_flush()
        if not change.base_version:
            self._add_new_service(key)

    def _add_new_service(self, key: ServiceKey) -> None:
        for namespace, unchecked in self._scans.values():
            if namespace == key.namespace:
                unchecked.append(key)
        if key.namespace in self._patterns:
            self._new_services.append(key)
            if len(self._new_services) == 1:
                self._pattern_work.start_job(self, self._match_new_services())

    def _match_new_services(self) -> Steps[None]:
        while self._new_services:
            yield from self._subscribe_by_patterns(self._new_services[0])
            self._new_services.popleft()

    def _subscribe_by_patterns(self, key: ServiceKey) -> Steps[None]:
        spend, patterns = self._pattern_work.spend, self._patterns.get(key.namespace, {})
        for pattern in list(patterns):
            if spend(estimate_match_cost(pattern)):
                yield
            for subscriber in list(patterns.get(pattern, ())) if pattern.matches(key) else ():
                if spend(SUBSCRIPTION_COST):
                    yield
                if (
                    subscriber not in patterns.get(pattern, ())
                    or self._get_service(key) is None
                    or not subscriber.admit_match(key)
                ):
                    continue
                if not subscriber.has_room_for(key):
                    self._omit_service(subscriber, key)
                elif key not in subscriber.subscriptions:
                    self._start_subscription(subscriber, key, _NO_LIST).changed_at = self._clock()

    def handle_service_removal(self, event: ServiceRemoved) -> None:
        self._end_service(event.service)

    def _end_service(self, key: ServiceKey) -> None:
        """End the pattern-based subscriptions to a service that has been removed from the catalog."""
        topic = self._topics.get(key)
        if topic is None:
            return
        # Deliver any pending change first, so that subscribers see the empty list.
        is_sending = self._delivery is not None and self._delivery.topic is topic
        if topic in self._changed_topics or is_sending:
            self._send_change(topic, self._changed_topics.pop(topic, self._clock()), topic.subscriptions)
        for subscription in list(topic.subscriptions):
            self._end_if_service_removed(subscription)
            self._subscribe_omitted(subscription.subscriber)

    def end_initial_sync(self) -> None:
        self.initial_sync_complete = True
        for key in [k for k in self._topics if self._get_service(k) is None]:
            self._end_service(key)
        all_watchers, self._watchers = self._watchers, {}
        for watchers in all_watchers.values():
            for on_change in watchers.values():
                on_change()

    def watch_service(self, key: ServiceKey, on_change: Callable[[], None]) -> Callable[[], None]:
        """Call ``on_change`` once when the service next changes. Return a function that cancels the watch."""
        watchers = self._watchers.setdefault(key, {})
        watcher = object()
        watchers[watcher] = on_change

        def cancel() -> None:
            watchers.pop(watcher, None)
            if not watchers and self._watchers.get(key) is watchers:
                del self._watchers[key]

        return cancel

    # --- sending ---------------------------------------------------------------------------------------

    def send_pending(self, limit: int) -> None:
        """Send up to ``limit`` notices, and deliver changes to up to ``limit`` subscriptions.

        If work remains, ``on_pending`` is called again, even if sending to a subscriber raised an exception.
        """
        self._flush_requested = False
        try:
            self._pattern_work.continue_jobs()
            self._send_notices(limit)
            self._send_changes(limit)
        finally:
            if self._ready_subscribers or self._delivery or self._changed_topics:
                self._request_flush()

    def _send_notices(self, limit: int) -> None:
        while limit > 0 and self._ready_subscribers:
            subscriber = next(iter(self._ready_subscribers))
            del self._ready_subscribers[subscriber]
            checked = 0
            try:
                while checked < limit and not subscriber.blocked and subscriber in self._notices:
                    checked += 1
                    data = self._next_notice_frame(subscriber)
                    if data is not None:
                        subscriber.send_frame(data)
            finally:
                if subscriber in self._notices and not subscriber.blocked:
                    self._ready_subscribers[subscriber] = None  # requeue at the back for fairness
            # Count every visit against the limit, even if nothing was sent, to keep the loop bounded.
            limit -= max(checked, 1)

    def _send_changes(self, limit: int) -> None:
        while limit > 0 and (delivery := self._next_delivery()) is not None:
            checked = self._send_change(
                delivery.topic, delivery.changed_at, islice(delivery.subscriptions, limit)
            )
            if checked < limit:
                self._delivery = None
            limit -= checked

    def _next_delivery(self) -> _ChangeDelivery | None:
        if self._delivery is None and self._changed_topics:
            topic = next(iter(self._changed_topics))
            changed_at = self._changed_topics.pop(topic)
            self._delivery = _ChangeDelivery(topic, changed_at, iter(list(topic.subscriptions)))
        return self._delivery

    def _send_change(self, topic: _Topic, changed_at: float, subscriptions: Iterable[_Subscription]) -> int:
        """Send or defer a change for each subscription, and return the number of subscriptions visited."""
        service = self._get_service(topic.key)
        version = service.version if service else 0
        coalesced = checked = 0
        for subscription in subscriptions:
            checked += 1
            if subscription.ended or subscription.sent_version == version:
                continue
            if subscription.sent_version != subscription.acked_version:
                coalesced += 1
                if subscription.pending_at is None:
                    subscription.pending_at = changed_at
                continue
            if subscription.changed_at is None:
                subscription.changed_at = changed_at
            else:
                coalesced += 1
            subscriber = subscription.subscriber
            if subscriber.blocked:
                self._queue_notice(subscriber, topic.key, _Notice.LIST)
            else:
                subscriber.send_frame(self._next_list_frame(subscription, service, version))
        if coalesced:
            self._on_coalesced(coalesced)
        return checked

    def _next_notice_frame(self, subscriber: Subscriber) -> bytes | None:
        key, notice = next(iter(self._notices[subscriber].items()))
        self._discard_notice(subscriber, key)
        if notice is not _Notice.LIST:
            return subscriber.encoding.encode_frame(_unsubscribed_frame(subscriber, key, notice))
        subscription = subscriber.subscriptions[key]
        service = self._get_service(key)
        version = service.version if service else 0
        if subscription.sent_version == version:
            return None
        return self._next_list_frame(subscription, service, version)

    def _next_list_frame(self, subscription: _Subscription, service: Service | None, version: int) -> bytes:
        base_version, subscription.sent_version = subscription.sent_version, version
        self._unacknowledged.setdefault(subscription, self._clock())
        topic = subscription.topic
        return self.encode_list(topic, topic.key, service, base_version, subscription.subscriber.encoding)

    def resume_subscriber(self, subscriber: Subscriber) -> None:
        """Resume sending notices to a subscriber that is no longer blocked."""
        if subscriber in self._notices:
            self._ready_subscribers[subscriber] = None
            self._request_flush()

    def _queue_notice(self, subscriber: Subscriber, key: ServiceKey, notice: _Notice) -> None:
        self._notices.setdefault(subscriber, {})[key] = notice
        if not subscriber.blocked:
            self._ready_subscribers[subscriber] = None
            self._request_flush()

    def _discard_notice(self, subscriber: Subscriber, key: ServiceKey) -> None:
        notices = self._notices.get(subscriber)
        if notices is not None:
            notices.pop(key, None)
            if not notices:
                del self._notices[subscriber]

    def _request_flush(self) -> None:
        if not self._flush_requested:
            self._flush_requested = True
            self.on_pending()

    # --- barriers --------------------------------------------------------------------------------------

    def add_subscriber_barrier(
        self, keys: Iterable[ServiceKey], on_acknowledged: Callable[[], None]
    ) -> Callable[[], int]:
        """Call ``on_acknowledged`` once all current subscribers have acknowledged the current versions.

        Returns:
            A function that removes the barrier and returns the number of outstanding acknowledgments.
        """
        waiting = {}
        for key in keys:
            service = self._get_service(key)
            version = service.version if service else 0
            topic = self._topics.get(key)
            for subscription in topic.subscriptions if topic else ():
                if subscription.acked_version < version:
                    waiting[subscription] = version
        return self._barriers.add_barrier(waiting, on_acknowledged)


def _subscription_limit_error(subscriber: Subscriber, effect: str) -> Problem:
    limit = subscriber.max_subscriptions
    return Problem(
        "limit_reached", f"{effect}: a session can have at most {limit} subscriptions (--max-subscriptions)"
    )


def _unsubscribed_frame(
    subscriber: Subscriber, key: ServiceKey, notice: _Notice
) -> protocol.Vanished | protocol.Omitted:
    if notice is _Notice.REMOVED:
        return protocol.Vanished(namespace=key.namespace, group=key.group, service=key.name)
    if notice is _Notice.DENIED:
        problem = Problem(
            "forbidden", f"the client is no longer allowed to read service {key} (--service-roles)"
        )
    else:
        problem = _subscription_limit_error(subscriber, f"cannot subscribe to {key}, which matches a pattern")
    return protocol.Omitted(
        namespace=key.namespace, group=key.group, service=key.name, problem=problem.details()
    )

"""Reports on which clients subscribe to a service and whether they are up to date."""

import dataclasses
import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from rollbook.model.identifiers import ServiceKey  # msgspec needs this at runtime
from rollbook_common.api.caller_shares import CallerShare, sort_caller_shares
from rollbook_common.api.split_callers import FULL_SUPPORT, UNKNOWN_SUPPORT, SplitCaller
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscription, Topic
from rollbook_registry.naming.model.services import Service

_UDP_SAMPLE: Final = 3
"""The maximum number of instances to check for UDP subscriptions. Each check scans all subscriptions."""


class SubscriberProgress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The delivery state of one subscriber to a service.

    Attributes:
        name: The name of the client's pod, service account, user, or program.
        registers: The services in which the client has registered its own instances.
        transport: One of ``session``, ``grpc``, or ``udp``.
        waiting_for: Age of the oldest unacknowledged change in seconds, or 0 if the client is up to date.
    """

    name: str = ""
    ip: str = ""
    registers: list[ServiceKey] = []
    transport: str = "session"
    has_current_list: bool = True
    waiting_for: float = 0.0


class CallerCount(NamedTuple):
    """The number of subscribers that are themselves instances of the given service."""

    service: ServiceKey
    subscribers: int


class ClientSubscription(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service that a client subscribes to, and the delivery state.

    ``is_private`` means that the list is private. Only UDP subscriptions set ``is_private``,
    ``split_support``, and ``share``.
    """

    service: ServiceKey
    progress: SubscriberProgress
    split_support: str = FULL_SUPPORT
    is_private: bool = False
    share: CallerShare | None = None


class SubscriberReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A summary of the subscribers on one replica, of which ``current`` out of ``total`` are up to date.

    ``subscribers`` is a truncated list that starts with the subscribers that are behind. ``callers`` lists
    the services that account for the most subscribers. ``split_callers`` is a truncated list of the
    ``split_caller_count`` subscribers that are not known to follow traffic splits.
    """

    total: int = 0
    current: int = 0
    subscribers: list[SubscriberProgress] = []
    callers: list[CallerCount] = []
    split_callers: list[SplitCaller] = []
    split_caller_count: int = 0
    shares: list[CallerShare] = []
    has_more_shares: bool = False


@dataclasses.dataclass(eq=False, repr=False)
class SubscriberReporter:
    """Describes the subscriptions in ``topics`` together with the UDP subscriptions."""

    _topics: Mapping[ServiceKey, Topic]
    _: dataclasses.KW_ONLY
    describe_udp_subscriptions: Callable[[ServiceKey | None, str], Iterable[ClientSubscription]]
    get_service: Callable[[ServiceKey], Service | None]
    clock: Callable[[], float]

    def describe_subscribers(self, key: ServiceKey, limit: int) -> SubscriberReport:
        """Summarize a service's subscribers, listing at most ``limit`` of them individually."""
        others = (subscription.progress for subscription in self.describe_udp_subscriptions(key, ""))
        report = summarize_subscribers([*self._iterate_progress(key), *others], limit)
        found = list(self._iterate_split_callers(key))
        listed = heapq.nsmallest(limit, found, key=lambda c: (c.support == UNKNOWN_SUPPORT, c.name, c.ip))
        shares = sort_caller_shares(filter(None, self._iterate_shares(key)))
        return msgspec.structs.replace(
            report,
            split_callers=listed,
            split_caller_count=len(found),
            shares=shares[:limit],
            has_more_shares=len(shares) > limit,
        )

    def count_callers(self, key: ServiceKey) -> int:
        """Count the clients that depend on a service's shared instances.

        Pattern subscribers and long polls only observe the service, and a laptop may call its own instance.
        """
        topic, service = self._topics.get(key), self.get_service(key)
        named = (
            [s.subscriber for s in topic.subscriptions if s.by_name and s.subscriber.is_caller]
            if topic
            else []
        )
        if service is not None and service.private:
            named = [each for each in named if each.encode_private_push(key, "") is None]
        return len(named) + sum(not each.is_private for each in self.describe_udp_subscriptions(key, ""))

    def iterate_callers(self, key: ServiceKey) -> Iterator[Iterable[ServiceKey]]:
        """Yield the services that each caller has registered. Subscriptions can change between the items."""
        topic = self._topics.get(key)
        for each in list(topic.subscriptions) if topic else ():
            if each.by_name and each.subscriber.subscriptions.get(key) is each and each.subscriber.is_caller:
                yield each.subscriber.list_registered_services()
        yield from [each.progress.registers for each in self.describe_udp_subscriptions(key, "")]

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

    def list_dependencies(self, key: ServiceKey) -> list[ServiceKey]:
        """Return the services that the service ``key`` calls.

        This is the inverse of `describe_subscribers`, which lists ``key`` as a caller of each of these
        services.
        """
        subscribers = {s.subscriber for topic in self._topics.values() for s in topic.subscriptions}
        found = {
            service
            for subscriber in subscribers
            if key in subscriber.list_registered_services()
            for service in subscriber.subscriptions
        }
        # A UDP subscriber has no connection that links its subscriptions to its registrations. It subscribes
        # with the same address that it registers, so look for subscriptions at the addresses of the service's
        # instances.
        service = self.get_service(key)
        addresses = (
            {instance.ip for instance in islice(service.instances.values(), _UDP_SAMPLE)} if service else ()
        )
        udp = (each for ip in addresses for each in self.describe_udp_subscriptions(None, ip))
        return list(found.union(each.service for each in udp if key in each.progress.registers))

    def _iterate_split_callers(self, key: ServiceKey) -> Iterator[SplitCaller]:
        topic = self._topics.get(key)
        for subscription in topic.subscriptions if topic else ():
            if (support := subscription.subscriber.describe_split_support(key)) != FULL_SUPPORT:
                name, ip = subscription.subscriber.describe_client()
                yield SplitCaller(name=name, ip=ip, support=support)
        for udp in self.describe_udp_subscriptions(key, ""):
            if udp.split_support != FULL_SUPPORT:
                yield SplitCaller(name=udp.progress.name, ip=udp.progress.ip, support=udp.split_support)

    def _iterate_shares(self, key: ServiceKey) -> Iterator[CallerShare | None]:
        topic = self._topics.get(key)
        yield from (each.subscriber.describe_share(key) for each in (topic.subscriptions if topic else ()))
        yield from (each.share for each in self.describe_udp_subscriptions(key, ""))

    def _iterate_progress(self, key: ServiceKey) -> Iterator[SubscriberProgress]:
        topic = self._topics.get(key)
        for subscription in topic.subscriptions if topic else ():
            yield self._describe_progress(subscription)

    def _describe_progress(self, subscription: Subscription) -> SubscriberProgress:
        subscriber, service = subscription.subscriber, self.get_service(subscription.topic.key)
        name, ip = subscriber.describe_client()
        is_current = subscription.acked_version == (service.version if service else 0)
        changed_at = subscription.changed_at
        return SubscriberProgress(
            name=name,
            ip=ip,
            registers=sorted(set(subscriber.list_registered_services())),
            transport=subscriber.transport,
            has_current_list=is_current,
            waiting_for=0.0 if is_current or changed_at is None else self.clock() - changed_at,
        )


def summarize_subscribers(subscribers: Iterable[SubscriberProgress], limit: int) -> SubscriberReport:
    """Summarize the subscribers, listing at most ``limit`` of them individually."""
    found = list(subscribers)
    callers = Counter(service for progress in found for service in progress.registers)
    return SubscriberReport(
        total=len(found),
        current=sum(s.has_current_list for s in found),
        subscribers=heapq.nsmallest(limit, found, key=subscriber_order),
        callers=[CallerCount(service, count) for service, count in callers.most_common(limit)],
    )


def subscriber_order(progress: SubscriberProgress) -> tuple[bool, float, str, str]:
    """Return a sort key that puts the subscribers that are furthest behind first."""
    return (progress.has_current_list, -progress.waiting_for, progress.name, progress.ip)

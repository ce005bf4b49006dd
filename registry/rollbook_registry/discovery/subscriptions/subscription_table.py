"""The table of subscriptions by service, in which subscriptions are started and ended.

A subscriber has at most one subscription per service, whether it has subscribed by name, through patterns, or
both. Callers check the subscriber's limits and permissions before they start one.
"""

from collections import Counter
from collections.abc import Callable

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.discovery.subscriptions.delivery import ListDelivery
from rollbook_registry.discovery.subscriptions.initial_list_queue import Notice, NoticeQueue
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import (
    KnownList,
    Subscriber,
    Subscription,
    Topic,
)


class SubscriptionTable:
    """All subscriptions. ``is_removed`` returns whether a service is known not to exist."""

    def __init__(
        self, delivery: ListDelivery, notices: NoticeQueue, *, is_removed: Callable[[ServiceKey], bool]
    ) -> None:
        self._delivery = delivery
        self._notices = notices
        self._is_removed = is_removed
        self.topics: dict[ServiceKey, Topic] = {}
        self.count_by_transport: Counter[str] = Counter()

    def start_subscription(
        self, subscriber: Subscriber, key: ServiceKey, known_list: KnownList
    ) -> Subscription:
        """Start a subscription, or resynchronize it if it already exists."""
        subscription = subscriber.subscriptions.get(key)
        if subscription is None:
            topic = self.topics.get(key)
            if topic is None:
                topic = self.topics[key] = Topic(key)
            subscription = subscriber.subscriptions[key] = Subscription(subscriber, topic)
            topic.subscriptions[subscription] = None
            self.count_by_transport[subscriber.transport] += 1
            self._notices.discard_notice(subscriber, key)
        self._delivery.start_delivery(subscription, known_list)
        return subscription

    def end_subscription(self, subscription: Subscription) -> None:
        subscriber, topic = subscription.subscriber, subscription.topic
        subscription.ended = True
        del subscriber.subscriptions[topic.key]
        del topic.subscriptions[subscription]
        if not topic.subscriptions:
            del self.topics[topic.key]
        self.count_by_transport[subscriber.transport] -= 1
        self._delivery.stop_delivery(subscription)

    def end_if_service_removed(self, subscription: Subscription) -> None:
        """End a pattern-based subscription if its service no longer exists.

        The subscriber must first acknowledge the empty list, because barriers may be waiting for that.
        """
        subscriber, key = subscription.subscriber, subscription.topic.key
        if (
            not subscription.by_name
            and self._is_removed(key)
            and not self._notices.has_notice(subscriber, key)
            and subscription.sent_version == subscription.acked_version
        ):
            self.end_subscription(subscription)
            self._notices.queue_notice(subscriber, key, Notice.REMOVED)

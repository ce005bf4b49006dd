"""The queue of notices, which are frames for one particular subscriber, such as its initial list.

A subscriber has at most one notice per service, and the frame is encoded only when it is sent. A subscriber
that is blocked by flow control therefore cannot build up a backlog of lists.
"""

import enum
from collections.abc import Callable

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import (
    Subscriber,
    subscription_limit_error,
)


class Notice(enum.Enum):
    LIST = enum.auto()
    """Send the full list or a delta."""
    REMOVED = enum.auto()
    """Report that a service that was subscribed only through a pattern no longer exists."""
    OMITTED = enum.auto()
    """Report that a service matches a pattern, but the subscriber has reached its subscription limit."""
    DENIED = enum.auto()
    """Report that the subscriber can no longer read a service."""


class NoticeQueue:
    """The notices of all subscribers. ``request_flush`` must arrange for a call to :meth:`send_notices`."""

    def __init__(self, request_flush: Callable[[], None]) -> None:
        self._request_flush = request_flush
        self._notices: dict[Subscriber, dict[ServiceKey, Notice]] = {}
        self._ready_subscribers: dict[Subscriber, None] = {}
        """Subscribers that have queued notices and are not blocked."""

    def __contains__(self, subscriber: Subscriber) -> bool:
        return subscriber in self._notices

    @property
    def has_ready_subscribers(self) -> bool:
        return bool(self._ready_subscribers)

    def has_notice(self, subscriber: Subscriber, key: ServiceKey) -> bool:
        return key in self._notices.get(subscriber, ())

    def queue_notice(self, subscriber: Subscriber, key: ServiceKey, notice: Notice) -> None:
        self._notices.setdefault(subscriber, {})[key] = notice
        if not subscriber.blocked:
            self._ready_subscribers[subscriber] = None
            self._request_flush()

    def queue_missing_match(self, subscriber: Subscriber, key: ServiceKey) -> None:
        """Respond to a request about a pattern match that has no subscription.

        Raises:
            Problem: 429 ``limit_reached`` if the subscriber has too many queued notices.
        """
        if len(self._notices.get(subscriber, ())) >= subscriber.max_subscriptions:
            # Bound the notice queue, in case a client requests made-up names and never reads the responses.
            raise subscription_limit_error(subscriber, f"cannot subscribe to {key}")
        self.queue_notice(subscriber, key, Notice.REMOVED)

    def discard_notice(self, subscriber: Subscriber, key: ServiceKey) -> None:
        notices = self._notices.get(subscriber)
        if notices is not None:
            notices.pop(key, None)
            if not notices:
                del self._notices[subscriber]

    def remove_subscriber(self, subscriber: Subscriber) -> None:
        self._notices.pop(subscriber, None)

    def resume_subscriber(self, subscriber: Subscriber) -> None:
        """Resume sending notices to a subscriber that is no longer blocked."""
        if subscriber in self._notices:
            self._ready_subscribers[subscriber] = None
            self._request_flush()

    def take_notice(self, subscriber: Subscriber) -> tuple[ServiceKey, Notice]:
        notices = self._notices[subscriber]
        key = next(iter(notices))
        notice = notices.pop(key)
        if not notices:
            del self._notices[subscriber]
        return key, notice

    def send_notices(self, limit: int, next_frame: Callable[[Subscriber], bytes | None]) -> None:
        """Send up to ``limit`` notices. ``next_frame`` takes a subscriber's oldest notice and encodes it."""
        while limit > 0 and self._ready_subscribers:
            subscriber = next(iter(self._ready_subscribers))
            del self._ready_subscribers[subscriber]
            checked = 0
            try:
                while checked < limit and not subscriber.blocked and subscriber in self._notices:
                    checked += 1
                    data = next_frame(subscriber)
                    if data is not None:
                        subscriber.send_frame(data)
            finally:
                if subscriber in self._notices and not subscriber.blocked:
                    self._ready_subscribers[subscriber] = None  # requeue at the back for fairness
            # Count every visit against the limit, even if nothing was sent, to keep the loop bounded.
            limit -= max(checked, 1)


def make_unsubscribed_frame(
    subscriber: Subscriber, key: ServiceKey, notice: Notice
) -> protocol.Vanished | protocol.Omitted:
    if notice is Notice.REMOVED:
        return protocol.Vanished(namespace=key.namespace, group=key.group, service=key.name)
    if notice is Notice.DENIED:
        problem = Problem(
            "forbidden",
            f"the client is no longer allowed to read service {key} (--service-roles)",
            setting="--service-roles",
            subject=str(key),
        )
    else:
        problem = subscription_limit_error(subscriber, f"cannot subscribe to {key}, which matches a pattern")
    return protocol.Omitted(
        namespace=key.namespace, group=key.group, service=key.name, problem=problem.details()
    )

"""Delivery of instance lists and deltas to subscriptions, and the handling of acknowledgments.

A change only marks its service as dirty, so publishers never wait for subscribers. ``send_changes`` later
sends a bounded number of frames per call, and queues a notice for subscribers that are blocked by flow
control. `push_rounds` delays the changes of a service that is expensive to push.

A subscriber first receives the full list. Each subscription has at most one frame in flight. Once the
subscriber acknowledges that frame, it receives all subsequent changes as a single delta, or the full list if
the service's change log no longer reaches back to its version.

Nacos clients receive full lists, which omit some instances. If such a list is the same as the one that the
client has acknowledged, it is not sent, and the new version counts as acknowledged.
"""

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from rollbook import protocol
from rollbook.model.digest import format_digest
from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.discovery.subscriptions.initial_list_queue import (
    Notice,
    NoticeQueue,
    make_unsubscribed_frame,
)
from rollbook_registry.discovery.subscriptions.large_lists import LargeListQueue
from rollbook_registry.discovery.subscriptions.list_frames import (
    NO_VERSION,
    QUEUED_VERSION,
    FullListFrame,
    ListFrames,
)
from rollbook_registry.discovery.subscriptions.push_rounds import PushRounds, add_push_cost
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import (
    KnownList,
    Subscriber,
    Subscription,
    Topic,
)
from rollbook_registry.discovery.subscriptions.version_barriers import VersionBarriers
from rollbook_registry.naming.model.services import Service


class _ChangeDelivery(NamedTuple):
    """A partially delivered change, with the subscriptions that have not received it yet."""

    topic: Topic
    changed_at: float
    subscriptions: Iterator[Subscription]


@dataclasses.dataclass(eq=False, repr=False)
class ListDelivery:
    """Brings each subscription to the current version of its service.

    Args:
        on_acknowledged: Receives the latency, in seconds, from a change to each acknowledgment.
        on_coalesced: Receives the number of subscribers for which a change was merged into a later one.
        on_removal_acknowledged: Receives each subscription that acknowledges the empty list of a service
            that does not exist.
    """

    _frames: ListFrames
    _notices: NoticeQueue
    _barriers: VersionBarriers[object]
    _rounds: PushRounds
    _: dataclasses.KW_ONLY
    get_service: Callable[[ServiceKey], Service | None]
    clock: Callable[[], float]
    on_acknowledged: Callable[[float], None]
    on_coalesced: Callable[[int], None]
    on_removal_acknowledged: Callable[[Subscription], None]

    def __post_init__(self) -> None:
        self._delivery: _ChangeDelivery | None = None
        self._large_lists = LargeListQueue(
            self._encode_large_list, self._send_large_list, self._start_ack_timeout
        )
        self.restart_large_lists = self._large_lists.restart_batch
        self._unacknowledged: dict[Subscription, float] = {}
        """The send time of each unacknowledged frame, oldest first."""

    # --- starting and stopping -------------------------------------------------------------------------

    def start_delivery(self, subscription: Subscription, known_list: KnownList) -> None:
        """Start or restart delivery from the list that the subscriber already has."""
        subscriber, key = subscription.subscriber, subscription.topic.key
        revision, digest = known_list
        service = self.get_service(key)
        if service is not None:
            service.start_change_log()
        subscription.hides_secrets = subscriber.hides_secrets(key)
        current_digest = (
            service.get_visible_digest(hides_secrets=subscription.hides_secrets) if service else 0
        )
        current_version = service.version if service else 0
        known_version = self._frames.parse_revision(revision) if revision else None
        self._unacknowledged.pop(subscription, None)
        self._large_lists.discard_subscription(subscription)
        subscription.changed_at = subscription.pending_at = subscription.sent_digest = None
        if digest and digest == format_digest(current_digest):
            subscription.sent_version = subscription.acked_version = current_version
            self._notices.discard_notice(subscriber, key)
            self._barriers.acknowledge_version(subscription, current_version)
        else:
            # A current version with a different digest means that the subscriber's copy is corrupt, so it
            # needs the full list.
            if known_version is None or known_version == current_version or not digest:
                known_version = NO_VERSION
            subscription.sent_version = subscription.acked_version = known_version
            self._notices.queue_notice(subscriber, key, Notice.LIST)

    def unchanged_list_frame(self, key: ServiceKey, subscriber: Subscriber) -> protocol.Current | None:
        """Return the frame that confirms a subscriber is up to date, or ``None`` if a list will follow."""
        subscription = subscriber.subscriptions.get(key)
        service = self.get_service(key)
        if subscription is None or subscription.sent_version != (service.version if service else 0):
            return None
        return self._frames.make_unchanged_frame(key, service, hides_secrets=subscription.hides_secrets)

    def note_lookup(self, subscriber: Subscriber, key: ServiceKey) -> None:
        """Record that a subscriber is looking up a service, and may replace its list with the response.

        Suppose that the last push contained list A, and the lookup returns a newer list B. If the service
        then changes back to A, that list must be pushed again, even though it matches the last push.
        """
        subscription, service = subscriber.subscriptions.get(key), self.get_service(key)
        if subscription is not None and subscription.sent_version != (service.version if service else 0):
            subscription.sent_digest = None

    def stop_delivery(self, subscription: Subscription) -> None:
        """Discard what is pending for a subscription that has been removed from its topic."""
        topic = subscription.topic
        self._notices.discard_notice(subscription.subscriber, topic.key)
        self._unacknowledged.pop(subscription, None)
        self._large_lists.discard_subscription(subscription)
        if not topic.subscriptions:
            self._rounds.remove_topic(topic)
        self._barriers.stop_waiting(subscription)

    # --- sending ---------------------------------------------------------------------------------------

    @property
    def has_unsent_changes(self) -> bool:
        return bool(self._delivery or self._rounds.has_queued_topics or self._large_lists.has_work)

    def flush_topic(self, topic: Topic) -> None:
        """Deliver a topic's pending change to all of its subscriptions immediately."""
        is_sending = self._delivery is not None and self._delivery.topic is topic
        changed_at = self._rounds.remove_topic(topic)
        if changed_at is not None or is_sending:
            self._send_change(topic, self.clock() if changed_at is None else changed_at, topic.subscriptions)

    def send_changes(self, limit: int) -> None:
        """Deliver changes to up to ``limit`` subscriptions."""
        while limit > 0 and (delivery := self._next_delivery()) is not None:
            checked = self._send_change(
                delivery.topic, delivery.changed_at, islice(delivery.subscriptions, limit)
            )
            if checked < limit:
                self._delivery = None
            limit -= checked
        if self._large_lists.has_work:
            self._large_lists.continue_sending()

    def _next_delivery(self) -> _ChangeDelivery | None:
        if self._delivery is None and (started := self._rounds.start_round(self._large_lists.is_sending)):
            topic, changed_at = started
            self._delivery = _ChangeDelivery(topic, changed_at, iter(list(topic.subscriptions)))
        return self._delivery

    def _send_change(self, topic: Topic, changed_at: float, subscriptions: Iterable[Subscription]) -> int:
        """Send or defer a change for each subscription, and return the number of subscriptions visited."""
        service = self.get_service(topic.key)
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
                self._notices.queue_notice(subscriber, topic.key, Notice.LIST)
            elif (data := self._next_list_frame(subscription, service, version)) is not None:
                subscriber.send_frame(data)
        if coalesced:
            self.on_coalesced(coalesced)
        return checked

    def next_notice_frame(self, subscriber: Subscriber) -> bytes | None:
        """Take a subscriber's oldest notice, and return its frame or ``None`` if there is nothing to send."""
        key, notice = self._notices.take_notice(subscriber)
        if notice is not Notice.LIST:
            return subscriber.encoding.encode_frame(make_unsubscribed_frame(subscriber, key, notice))
        subscription = subscriber.subscriptions[key]
        service = self.get_service(key)
        version = service.version if service else 0
        if subscription.sent_version in {version, QUEUED_VERSION}:
            return None
        return self._next_list_frame(subscription, service, version)

    def _next_list_frame(
        self, subscription: Subscription, service: Service | None, version: int
    ) -> bytes | None:
        """Return the frame to send, or queue the subscription if it needs a large service's full list."""
        topic, subscriber = subscription.topic, subscription.subscriber
        base_version = subscription.sent_version if subscriber.receives_deltas else NO_VERSION
        data = None
        if service is not None and service.private:
            data = subscriber.encode_private_push(topic.key, self._frames.format_revision(version))
        if data is None:
            basis = subscription.sent_basis
            if basis and basis == subscriber.find_basis(topic.key) and self._skip_push(subscription, version):
                return None
            encoding = subscriber.find_encoding(topic.key)
            data = self._frames.encode_list(
                topic, topic.key, service, base_version, encoding, hides_secrets=subscription.hides_secrets
            )
        if data is None:
            subscription.sent_version = QUEUED_VERSION
            self._large_lists.add_subscription(subscription)
            return None
        return data if self._prepare_push(subscription, version, data) else None

    def _prepare_push(self, subscription: Subscription, version: int, data: bytes) -> bool:
        """Advance a subscription to a version, and return whether the frame must be sent."""
        subscription.sent_version = version
        if isinstance(data, FullListFrame):
            subscription.sent_basis = data.basis
            if data.digest == subscription.sent_digest and self._skip_push(subscription, version):
                return False
            subscription.sent_digest = data.digest
        now = self.clock()
        self._unacknowledged.setdefault(subscription, now)
        if subscription.changed_at is not None:  # An initial list is not part of a round.
            add_push_cost(subscription, data, now)
        return True

    def _skip_push(self, subscription: Subscription, version: int) -> bool:
        """Confirm a version without pushing its unchanged list, unless the subscriber might lack it."""
        if subscription.sent_digest is None or subscription in self._unacknowledged:
            return False
        subscription.sent_version, subscription.changed_at = version, None
        self._confirm_version(subscription, version)
        return True

    def _encode_large_list(self, subscription: Subscription) -> Steps[tuple[int, bytes]]:
        topic, subscriber = subscription.topic, subscription.subscriber
        service, subprotocol = self.get_service(topic.key), subscriber.find_encoding(topic.key).subprotocol
        return self._frames.encode_large_list(
            topic,
            topic.key,
            service,
            subprotocol,
            subscriber.encode_large_list,
            hides_secrets=subscription.hides_secrets,
        )

    def _send_large_list(self, subscription: Subscription, version: int, data: bytes) -> None:
        subscriber = subscription.subscriber
        if subscriber.blocked:
            subscription.sent_version = subscription.acked_version = NO_VERSION
            self._notices.queue_notice(subscriber, subscription.topic.key, Notice.LIST)
            return
        # A private instance may have been registered while the subscription was queued.
        service = self.get_service(subscription.topic.key)
        if service is not None and service.private:
            data = subscriber.encode_private_push(service.key, self._frames.format_revision(version)) or data
        if self._prepare_push(subscription, version, data):
            subscriber.send_frame(data)

    def _start_ack_timeout(self, subscription: Subscription) -> None:
        self._unacknowledged.setdefault(subscription, self.clock())

    # --- acknowledgments -------------------------------------------------------------------------------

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
                self._notices.queue_missing_match(subscriber, key)
            return
        version = self._frames.parse_revision(revision)
        if version is None or version != subscription.sent_version:
            return
        self._unacknowledged.pop(subscription, None)
        if subscription.changed_at is not None:
            self.on_acknowledged(self.clock() - subscription.changed_at)
            subscription.changed_at = None
        self._confirm_version(subscription, version)

    def _confirm_version(self, subscription: Subscription, version: int) -> None:
        subscription.acked_version = version
        self._barriers.acknowledge_version(subscription, version)
        topic = subscription.topic
        service = self.get_service(topic.key)
        pending_at, subscription.pending_at = subscription.pending_at, None
        if (service.version if service else 0) != version:
            subscription.changed_at = pending_at
            # A waiting round will reach this subscription. Catching up now would bypass the topic's pause.
            if topic not in self._rounds:
                self._notices.queue_notice(subscription.subscriber, topic.key, Notice.LIST)
            elif pending_at is not None:
                self._rounds.forbid_extension(topic)  # The subscriber may have missed an urgent round.
        elif service is None:
            self.on_removal_acknowledged(subscription)

    def overdue_acknowledgements(self, seconds: float) -> Iterator[tuple[Subscriber, ServiceKey, float]]:
        """Yield the subscriber, service, and send time of each frame still in flight after ``seconds``."""
        before = self.clock() - seconds
        for subscription, sent_at in self._unacknowledged.items():
            if sent_at > before:
                return
            yield subscription.subscriber, subscription.topic.key, sent_at

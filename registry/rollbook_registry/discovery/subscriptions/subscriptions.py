"""The entry point for the subscriptions of sessions and Nacos gRPC clients, and for long polls.

`Subscriptions` assembles the other modules of this package and implements the operations that involve several
of them: subscribing by name, removing a subscriber, and reacting to the catalog's events.
"""

import contextlib
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.discovery.subscriptions.access_changes import RestrictedSubscribers
from rollbook_registry.discovery.subscriptions.delivery import ListDelivery
from rollbook_registry.discovery.subscriptions.initial_list_queue import NoticeQueue
from rollbook_registry.discovery.subscriptions.list_frames import ListFrames
from rollbook_registry.discovery.subscriptions.pattern_cpu_budget import PatternWork
from rollbook_registry.discovery.subscriptions.pattern_subscriptions import PatternSubscriptions
from rollbook_registry.discovery.subscriptions.push_rounds import MAX_EXTENDED_SECONDS, PushRounds
from rollbook_registry.discovery.subscriptions.subscriber_reports import (
    ClientSubscription,
    SubscriberReporter,
)
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import (
    KnownList,
    Subscriber,
    Subscription,
    subscription_limit_error,
)
from rollbook_registry.discovery.subscriptions.subscription_table import SubscriptionTable
from rollbook_registry.discovery.subscriptions.version_barriers import BarrierHold, VersionBarriers
from rollbook_registry.naming.model.events import ServiceChanged, ServiceRemoved
from rollbook_registry.naming.model.services import Service
from rollbook_registry.naming.state.durable_records import DEFAULT_SUBSCRIBER_SETTINGS, SubscriberSettings

PROXY_DELAY: Final = 4.0
"""Seconds that a barrier allows for a change to reach the proxies behind the operator's EndpointSlices.

Traefik, for example, applies changes at most every 2 seconds. With the sidecar's default linger time, a pod
keeps serving for 6 seconds after it was taken out of service.
"""

RESPONSE_DELAY: Final = 1.0
"""How long a client is assumed to need to process the response to its subscription, in seconds."""


class UdpSource(NamedTuple):
    """Subscriptions that are served over UDP, which `Subscriptions` only includes in its reports.

    Attributes:
        services: A live view of the services that have subscribers.
        describe: Returns the subscriptions for a service or for a client address.
    """

    services: Collection[ServiceKey]
    describe: Callable[[ServiceKey | None, str], Iterable[ClientSubscription]]


class Subscriptions:
    """Tracks all subscriptions and decides which frames to send.

    ``on_acknowledged`` receives the latency, in seconds, from a change to each acknowledgment.
    ``on_coalesced`` receives the number of subscribers for which a change was merged into a later one.
    ``on_pending`` is called once when frames become ready to send. ``SessionServer`` uses it to schedule
    :meth:`send_pending` for the next event loop iteration. It also provides ``call_later``, which times the
    pauses between rounds of pushes.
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
        awaits_callers: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._get_service = get_service
        self._wall = wall
        self.on_pending: Callable[[], None] = lambda: None
        self.call_later: Callable[[float, Callable[[], None]], object] = lambda _, callback: callback()
        self.udp_sources: list[UdpSource] = []
        self.initial_sync_complete = False
        """Mirrors the flag of `ListFrames`. It is not a property because every lookup reads it."""
        self._flush_requested = False
        self._watchers: dict[ServiceKey, dict[object, Callable[[], None]]] = {}

        self._frames = ListFrames(boot, get_settings)
        self._notices = NoticeQueue(self._request_flush)
        self._barriers: VersionBarriers[object] = VersionBarriers()
        self._holds: set[BarrierHold] = set()
        self._pattern_work = PatternWork(self._request_flush)
        self._rounds = PushRounds(
            get_service=get_service,
            awaits_callers=awaits_callers,
            clock=clock,
            call_later=lambda seconds, callback: self.call_later(seconds, callback),  # noqa: PLW0108  # replaced later
            request_flush=self._request_flush,
        )
        self._delivery = ListDelivery(
            self._frames,
            self._notices,
            self._barriers,
            self._rounds,
            get_service=get_service,
            clock=clock,
            on_acknowledged=on_acknowledged,
            on_coalesced=on_coalesced,
            on_removal_acknowledged=self._release_subscription,
        )
        self._table = SubscriptionTable(self._delivery, self._notices, is_removed=self._is_removed)
        self._topics = self._table.topics
        self._restricted = RestrictedSubscribers(self._table, self._notices, self._pattern_work)
        self._patterns = PatternSubscriptions(
            self._table,
            self._notices,
            self._restricted,
            self._pattern_work,
            get_service=get_service,
            services_in=services_in,
            clock=clock,
        )
        reporter = SubscriberReporter(
            self._topics,
            describe_udp_subscriptions=self._describe_udp_subscriptions,
            get_service=get_service,
            clock=clock,
        )

        # Operations that involve only one part are bound directly, which saves a call per message.
        self.format_revision = self._frames.format_revision
        self.resume_subscriber = self._notices.resume_subscriber
        self.acknowledge_revision = self._delivery.acknowledge_revision
        self.note_lookup = self._delivery.note_lookup
        self.overdue_acknowledgements = self._delivery.overdue_acknowledgements
        self.unchanged_list_frame = self._delivery.unchanged_list_frame
        self._next_notice_frame = self._delivery.next_notice_frame
        self.count_by_transport = self._table.count_by_transport
        self.remember_denied = self._restricted.remember_denied
        self.run_request = self._patterns.run_request
        self.find_matching_services = self._patterns.find_matching_services
        self.subscribe_pattern = self._patterns.subscribe_pattern
        self.start_postponed = self._patterns.start_postponed
        self.renew_pattern_match = self._patterns.renew_pattern_match
        self.unsubscribe_pattern = self._patterns.unsubscribe_pattern
        self.describe_subscribers = reporter.describe_subscribers
        self.count_callers = reporter.count_callers
        self.iterate_callers = reporter.iterate_callers
        self.list_dependencies = reporter.list_dependencies
        self.list_client_subscriptions = reporter.list_client_subscriptions

    @property
    def subscription_count(self) -> int:
        return self.count_by_transport.total()

    @property
    def pattern_count(self) -> int:
        return self._patterns.pattern_count

    def list_subscribed_services(self) -> list[ServiceKey]:
        over_udp = (key for source in self.udp_sources for key in source.services)
        return [*self._topics, *(key for key in over_udp if key not in self._topics)]

    def _describe_udp_subscriptions(self, key: ServiceKey | None, ip: str) -> Iterable[ClientSubscription]:
        return (found for source in self.udp_sources for found in source.describe(key, ip))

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
            raise subscription_limit_error(subscriber, f"cannot subscribe to {key}")
        self._restricted.add_if_restricted(subscriber)
        self._table.start_subscription(subscriber, key, KnownList(revision, digest)).by_name = True

    def resend_if_changed(self, subscriber: Subscriber, key: ServiceKey, version: int) -> None:
        """Push a list again after a short delay, if it has changed since the response to the subscription."""

        def resend() -> None:
            subscription, service = subscriber.subscriptions.get(key), self._get_service(key)
            if subscription is not None and (service.version if service else 0) != version:
                self._delivery.start_delivery(subscription, KnownList("", ""))

        self.call_later(RESPONSE_DELAY, resend)

    def discard_encoded_frames(self, key: ServiceKey) -> None:
        if (topic := self._topics.get(key)) is not None:
            topic.encoded_frames = {}

    def unsubscribe_service(self, subscriber: Subscriber, key: ServiceKey) -> None:
        """Cancel an explicit subscription. The service stays subscribed if it also matches a pattern."""
        if subscriber.denied_names:
            subscriber.denied_names.pop(key, None)
        subscription = subscriber.subscriptions.get(key)
        if subscription is None:
            return
        subscription.by_name = False
        if subscriber.matches_any_pattern(key):
            self._table.end_if_service_removed(subscription)
        else:
            self._table.end_subscription(subscription)
        self._patterns.subscribe_omitted(subscriber)

    def remove_subscriber(self, subscriber: Subscriber) -> None:
        self._patterns.remove_subscriber(subscriber)
        self._restricted.remove_subscriber(subscriber)
        for subscription in list(subscriber.subscriptions.values()):
            self._table.end_subscription(subscription)
        self._notices.remove_subscriber(subscriber)

    def recheck_access(self) -> None:
        """End the subscriptions that are no longer allowed, and start the ones that are allowed again."""
        self._restricted.start_recheck(self._patterns.subscribe_omitted)

    # --- changes ---------------------------------------------------------------------------------------

    def queue_service_change(self, change: ServiceChanged) -> None:
        key = change.service
        if key in self._watchers:
            for on_change in self._watchers.pop(key).values():
                on_change()
        topic = self._topics.get(key)
        if topic is not None:
            topic.changed_at = self._wall()
            self._rounds.add_change(topic, change)
            self._request_flush()
        if not change.base_version:
            if topic is not None and (service := self._get_service(key)) is not None:
                service.start_change_log(is_new=True)
            self._patterns.add_new_service(key)

    def handle_service_removal(self, event: ServiceRemoved) -> None:
        self._end_service(event.service)

    def _end_service(self, key: ServiceKey) -> None:
        """End the pattern-based subscriptions to a service that has been removed from the catalog."""
        topic = self._topics.get(key)
        if topic is None:
            return
        # Deliver any pending change first, so that subscribers see the empty list.
        self._delivery.flush_topic(topic)
        for subscription in list(topic.subscriptions):
            self._release_subscription(subscription)

    def _release_subscription(self, subscription: Subscription) -> None:
        """End a pattern-based subscription to a removed service, and give its slot to an omitted match."""
        self._table.end_if_service_removed(subscription)
        self._patterns.subscribe_omitted(subscription.subscriber)

    def _is_removed(self, key: ServiceKey) -> bool:
        """Return whether a service is gone. During initial sync, a missing service may still reappear."""
        return self.initial_sync_complete and self._get_service(key) is None

    def end_initial_sync(self) -> None:
        self.initial_sync_complete = self._frames.initial_sync_complete = True
        # A list that was encoded as unsettled must not arrive after the notice that the sync is complete.
        self._delivery.restart_large_lists()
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
            self._notices.send_notices(limit, self._next_notice_frame)
            self._delivery.send_changes(limit)
        finally:
            if self._notices.has_ready_subscribers or self._delivery.has_unsent_changes:
                self._request_flush()

    def _request_flush(self) -> None:
        if not self._flush_requested:
            self._flush_requested = True
            self.on_pending()

    # --- barriers --------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def hold_barriers(self) -> Iterator[BarrierHold]:
        """Make new barriers for the services of the hold's subscribers wait until the block has ended."""
        hold = BarrierHold()
        self._holds.add(hold)
        try:
            yield hold
        finally:
            self._holds.remove(hold)
            self._barriers.stop_waiting(hold)

    def is_up_to_date(self, subscriber: Subscriber) -> bool:
        """Return whether a subscriber has acknowledged all current lists, so that no barrier awaits it."""
        for key, subscription in subscriber.subscriptions.items():
            service = self._get_service(key)
            if subscription.acked_version != (service.version if service else 0):
                return False
        return not subscriber.blocked

    def add_subscriber_barrier(
        self,
        keys: Iterable[ServiceKey],
        on_acknowledged: Callable[[], None],
        max_proxy_delay: float = math.inf,
    ) -> Callable[[], int]:
        """Call ``on_acknowledged`` once all current subscribers have acknowledged the current versions.

        Proxies behind EndpointSlices get :data:`PROXY_DELAY` seconds, but at most ``max_proxy_delay``.

        Returns:
            A function that removes the barrier and returns the number of outstanding acknowledgments.
        """
        waiting: dict[object, int] = {}
        for key in keys:
            service = self._get_service(key)
            version = service.version if service else 0
            for hold in self._holds:
                if hold.covers_service(key):
                    waiting[hold] = version
            if (topic := self._topics.get(key)) is None:
                continue
            delay = min(PROXY_DELAY, topic.changed_at + PROXY_DELAY - self._wall(), max_proxy_delay)
            if max_proxy_delay < MAX_EXTENDED_SECONDS:
                self._rounds.forbid_extension(topic)  # The barrier would time out during a longer pause.
            for subscription in topic.subscriptions:
                if subscription.acked_version < version:
                    waiting[subscription] = version
                if subscription.subscriber.feeds_proxies and delay > 0:
                    # The proxies count as one more subscriber, whose acknowledgment is a timer.
                    self._rounds.forbid_extension(topic)
                    waiting[proxies := object()] = version
                    subscription.subscriber.call_later(delay, partial(self._barriers.stop_waiting, proxies))
        return self._barriers.add_barrier(waiting, on_acknowledged)

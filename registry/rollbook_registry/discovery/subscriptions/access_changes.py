"""Stops and resumes subscriptions as roles change.

A subscription exists only while the subscriber can read the service. Denied names and patterns are
remembered, so that their subscriptions can start when access is granted.
"""

from collections.abc import Callable

from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.discovery.subscriptions.initial_list_queue import Notice, NoticeQueue
from rollbook_registry.discovery.subscriptions.pattern_cpu_budget import SUBSCRIPTION_COST, PatternWork
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import NO_LIST, Subscriber
from rollbook_registry.discovery.subscriptions.subscription_table import SubscriptionTable
from rollbook_registry.naming.model.service_filter import any_service, no_service


class RestrictedSubscribers:
    def __init__(self, table: SubscriptionTable, notices: NoticeQueue, pattern_work: PatternWork) -> None:
        self._table = table
        self._notices = notices
        self._pattern_work = pattern_work
        self._restricted: dict[Subscriber, None] = {}

    def add_if_restricted(self, subscriber: Subscriber) -> None:
        if subscriber.can_read is not any_service or subscriber.hides_secrets is not no_service:
            self._restricted[subscriber] = None

    def remember_denied(self, subscriber: Subscriber, key: ServiceKey) -> None:
        """Subscribe to a service by name as soon as the subscriber can read it."""
        denied = subscriber.denied_names = subscriber.denied_names or {}
        if len(denied) < subscriber.max_subscriptions:
            denied[key] = None
            self._restricted[subscriber] = None

    def remove_subscriber(self, subscriber: Subscriber) -> None:
        self._restricted.pop(subscriber, None)
        subscriber.denied_names = None

    def start_recheck(self, subscribe_omitted: Callable[[Subscriber], None]) -> None:
        """Recheck all subscriptions. ``subscribe_omitted`` must retry a subscriber's pattern matches."""
        self._pattern_work.cancel_jobs(self)
        self._pattern_work.start_job(self, self._recheck_subscribers(subscribe_omitted))

    def _recheck_subscribers(self, subscribe_omitted: Callable[[Subscriber], None]) -> Steps[None]:
        for subscriber in list(self._restricted):
            for key in [*subscriber.subscriptions, *(subscriber.denied_names or ())]:
                self._recheck_service(subscriber, key)
                if self._pattern_work.spend(SUBSCRIPTION_COST):
                    yield
            if subscriber.has_denied_matches and subscriber in self._restricted:
                subscriber.has_denied_matches, subscriber.has_omitted_services = False, True
                subscribe_omitted(subscriber)
            if self._pattern_work.spend(SUBSCRIPTION_COST):
                yield

    def _recheck_service(self, subscriber: Subscriber, key: ServiceKey) -> None:
        subscription, denied = subscriber.subscriptions.get(key), subscriber.denied_names
        if subscriber.can_read(key):
            if denied and key in denied and subscriber.has_room_for(key):
                del denied[key]
                self._table.start_subscription(subscriber, key, NO_LIST).by_name = True
            elif subscription is not None and subscription.hides_secrets != subscriber.hides_secrets(key):
                self._table.start_subscription(subscriber, key, NO_LIST)
        elif subscription is not None:
            self._table.end_subscription(subscription)
            subscriber.has_denied_matches = bool(subscriber.patterns)
            if subscription.by_name:
                self.remember_denied(subscriber, key)
            if subscriber.transport == "session":  # the Nacos protocol has no such message
                self._notices.queue_notice(subscriber, key, Notice.DENIED)

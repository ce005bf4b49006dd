"""Subscriptions to patterns, which cover every matching service, including services that are created later.

A matching service is **omitted** if the subscriber has reached its subscription limit, and is subscribed once
there is room again. `pattern_cpu_budget` spreads the matching over several event loop iterations if there is
a lot of it, so services and subscribers can come and go at every ``yield`` in this module.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterable, Mapping

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP, Steps, finish_steps, sort_in_steps
from rollbook_common.program.wording import format_count
from rollbook_registry.discovery.subscriptions.access_changes import RestrictedSubscribers
from rollbook_registry.discovery.subscriptions.initial_list_queue import Notice, NoticeQueue
from rollbook_registry.discovery.subscriptions.pattern_cpu_budget import (
    SUBSCRIPTION_COST,
    PatternWork,
    estimate_match_cost,
)
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import (
    NO_LIST,
    KnownList,
    Subscriber,
    subscription_limit_error,
)
from rollbook_registry.discovery.subscriptions.subscription_table import SubscriptionTable
from rollbook_registry.naming.model.services import Service


@dataclasses.dataclass(eq=False, repr=False)
class PatternSubscriptions:
    """The patterns of all subscribers. Starts and ends the subscriptions to the services that match them."""

    _table: SubscriptionTable
    _notices: NoticeQueue
    _restricted: RestrictedSubscribers
    _pattern_work: PatternWork
    _: dataclasses.KW_ONLY
    get_service: Callable[[ServiceKey], Service | None]
    services_in: Callable[[str], Iterable[Service]]
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._patterns: dict[str, dict[Pattern, dict[Subscriber, None]]] = {}
        """The subscribers to each pattern, grouped by namespace."""
        self._new_services: deque[ServiceKey] = deque()
        """New services waiting to be matched against all patterns. A job runs until this queue is empty."""
        self._scans: dict[object, tuple[str, list[ServiceKey]]] = {}
        """The namespace of each running scan, and the services that it has yet to compare."""
        self._refilling: set[Subscriber] = set()
        """Subscribers for which a job is subscribing to omitted services."""
        self.pattern_count = 0

    # --- subscribing -----------------------------------------------------------------------------------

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
        unchecked = [s.key for s in self.services_in(pattern.namespace) if s.version]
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
            self._restricted.add_if_restricted(subscriber)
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
                if postponed is None or started < ITEMS_PER_STEP:
                    self._table.start_subscription(subscriber, key, NO_LIST)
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
            problem = subscription_limit_error(
                subscriber, f"cannot subscribe to {format_count(omitted, 'more service')} matching {pattern}"
            )
        return found, problem

    def _resume_known_lists(self, subscriber: Subscriber, known_lists: Mapping[ServiceKey, KnownList]) -> int:
        """Subscribe to the lists that the subscriber already has, and return how many had to be omitted."""
        omitted = 0
        for key, known_list in known_lists.items():
            if not subscriber.admit_match(key):
                self._notices.queue_notice(subscriber, key, Notice.DENIED)
            elif subscriber.has_room_for(key):
                self._table.end_if_service_removed(
                    self._table.start_subscription(subscriber, key, known_list)
                )
            else:
                omitted += 1
                self._omit_service(subscriber, key)
        return omitted

    def start_postponed(self, subscriber: Subscriber, keys: list[ServiceKey]) -> Steps[None]:
        """Start the remaining subscriptions of a pattern.

        The client already expects these lists, so it is notified of any that no longer fit within its
        subscription limit. Barriers need not wait for a postponed subscription, because its first list will
        be up to date.
        """
        for key in keys:
            if self._pattern_work.spend(SUBSCRIPTION_COST):
                yield
            if not subscriber.admit_match(key):
                self._notices.queue_notice(subscriber, key, Notice.DENIED)
            elif not subscriber.has_room_for(key):
                self._omit_service(subscriber, key)
            elif key not in subscriber.subscriptions:
                self._table.start_subscription(subscriber, key, NO_LIST)

    def renew_pattern_match(
        self, subscriber: Subscriber, key: ServiceKey, *, revision: str, digest: str
    ) -> None:
        """Resynchronize a service that was subscribed through a pattern, from the list that the client has.

        If the subscription no longer exists, the subscriber receives a removal notice instead.
        """
        if key in subscriber.subscriptions:
            self._table.start_subscription(subscriber, key, KnownList(revision, digest))
        else:
            self._notices.queue_missing_match(subscriber, key)

    # --- new services ----------------------------------------------------------------------------------

    def add_new_service(self, key: ServiceKey) -> None:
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
                    or self.get_service(key) is None
                    or not subscriber.admit_match(key)
                ):
                    continue
                if not subscriber.has_room_for(key):
                    self._omit_service(subscriber, key)
                elif key not in subscriber.subscriptions:
                    self._table.start_subscription(subscriber, key, NO_LIST).changed_at = self.clock()

    # --- omitted services ------------------------------------------------------------------------------

    def _omit_service(self, subscriber: Subscriber, key: ServiceKey) -> None:
        subscriber.has_omitted_services = True
        self._notices.queue_notice(subscriber, key, Notice.OMITTED)

    def subscribe_omitted(self, subscriber: Subscriber) -> None:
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
            if key in subscriber.subscriptions or self.get_service(key) is None:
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
                self._table.start_subscription(subscriber, key, NO_LIST)

    # --- unsubscribing ---------------------------------------------------------------------------------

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
                self._table.end_subscription(subscription)
        self.subscribe_omitted(subscriber)

    def remove_subscriber(self, subscriber: Subscriber) -> None:
        self._pattern_work.cancel_jobs(subscriber)
        for pattern in subscriber.patterns:
            self._remove_pattern(subscriber, pattern)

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

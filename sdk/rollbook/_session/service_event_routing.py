"""Tracks a client's subscriptions to services and patterns, and routes session events to them."""

import logging
from collections.abc import Callable
from typing import NamedTuple

from rollbook import events
from rollbook._session.core.state import SessionState
from rollbook._waiters_and_coalescing import SubscriptionState
from rollbook.balance import Surroundings
from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern
from rollbook.service_view import ServiceView
from rollbook.subscription import Matching, Subscription

log = logging.getLogger("rollbook.client")


class ServiceSubscription(NamedTuple):
    subscription: Subscription
    state: SubscriptionState


class PatternSubscription(NamedTuple):
    matching: Matching
    state: SubscriptionState


class SubscriptionTable:
    """Connects the session's instance lists to the subscription objects that callers use.

    Args:
        make_surroundings: Creates the context that the load balancers of one service share.
        schedule_retry: Called when the registry rejects a subscription that it had previously accepted.
    """

    def __init__(
        self,
        session: SessionState,
        make_surroundings: Callable[[], Surroundings],
        schedule_retry: Callable[[], None],
    ) -> None:
        self._session = session
        self._make_surroundings = make_surroundings
        self._schedule_retry = schedule_retry
        self.services: dict[ServiceKey, ServiceSubscription] = {}
        self.patterns: dict[Pattern, PatternSubscription] = {}

    def get_or_add_service(self, view: ServiceView) -> ServiceSubscription:
        found = self.services.get(view.service)
        if found is not None and found.subscription.view is not view:
            # The service was removed and added again before the old subscription was cleaned up.
            found.state.end_notifications(_not_followed_problem(view.service))
            found = None
        if found is None:
            state = SubscriptionState()
            found = ServiceSubscription(Subscription(view, state, self._make_surroundings()), state)
            self.services[view.service] = found
        return found

    def add_pattern(self, pattern: Pattern) -> PatternSubscription:
        state = SubscriptionState()
        found = PatternSubscription(Matching(pattern, state, self._find_matching_subscriptions), state)
        self.patterns[pattern] = found
        return found

    def end_pattern(self, pattern: Pattern) -> None:
        self.patterns.pop(pattern).state.end_notifications(_not_followed_problem(pattern))

    def end_stale_services(self) -> None:
        """End the subscriptions to services that the session no longer tracks."""
        for service in [s for s in self.services if s not in self._session.views]:
            self.services.pop(service).state.end_notifications(_not_followed_problem(service))

    def end_all_subscriptions(self, problem: Problem) -> None:
        for _, state in (*self.services.values(), *self.patterns.values()):
            state.end_notifications(problem)

    def handle_list_event(self, event: events.Event) -> None:
        match event:
            case events.ListChanged(service, change) if service in self.services:
                state = self.services[service].state
                state.problem = self._session.refused_services.get(service)
                state.publish_change(change)
            case events.NotListed(service, problem) if service in self.services:
                state = self.services[service].state
                if state.is_wanted:
                    if state.problem is None:
                        log.warning("not receiving updates for service %s: %s", service, problem.detail)
                    self._schedule_retry()
                state.record_answer(problem)
            case events.Found(service):
                self._notify_matching_patterns(service)
            case events.Lost(service):
                self.end_stale_services()
                self._notify_matching_patterns(service)
            case events.PatternAnswered(pattern, refusal) if pattern in self.patterns:
                self.patterns[pattern].state.record_answer(refusal)

    def _find_matching_subscriptions(self, pattern: Pattern) -> dict[ServiceKey, Subscription]:
        views = self._session.views
        return {
            s: self.get_or_add_service(view).subscription for s, view in views.items() if pattern.matches(s)
        }

    def _notify_matching_patterns(self, service: ServiceKey) -> None:
        for pattern, (_, state) in self.patterns.items():
            if pattern.matches(service):
                state.notify_waiters()


def _not_followed_problem(subject: ServiceKey | Pattern) -> Problem:
    return Problem("not_followed", f"the subscription to {subject} has ended")

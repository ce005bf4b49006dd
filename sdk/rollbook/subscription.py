"""The SDK's interface for service discovery: picking instances, filtering them and watching for changes.

A :class:`Subscription` reads from the client's local copy of an instance list, so a pick never makes a
network call. A :class:`Selection` is a filtered view of that list with its own load balancer, and a
:class:`Matching` tracks all services that match a pattern.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterator

from rollbook import balance
from rollbook._waiters_and_coalescing import ChangeCoalescer, SubscriptionState, Update
from rollbook.balance import Balancer, Feedback, Strategy, Surroundings
from rollbook.errors import Problem, copy_problem
from rollbook.filters import NO_FILTER, InstanceFilter, parse_cluster_names
from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing, check_balancing
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook.patterns import Pattern
from rollbook.selector import MATCH_ALL, parse_selector
from rollbook.service_view import ServiceView


class Selection:
    """A filtered view of a service's instances, with its own load balancer.

    Create a selection with :meth:`Subscription.where` and reuse it, because it holds load balancing state. It
    stays up to date for as long as its subscription does.
    """

    def __init__(
        self,
        view: ServiceView,
        state: SubscriptionState,
        wanted: InstanceFilter,
        balancer: Balancer,
        feedback: Feedback,
    ) -> None:
        self._view = view
        self._subscription_state = state
        self._filter = wanted
        self._balancer = balancer
        self._feedback = feedback
        self._seen_instances: tuple[Instance, ...] | None = None
        self._seen_threshold: float | None = None
        self._service_balancing = DEFAULT_BALANCING
        self._filtered_instances: tuple[Instance, ...] = ()
        self._eligible_instances: tuple[Instance, ...] = ()

    @property
    def instances(self) -> tuple[Instance, ...]:
        """All instances that match the filter, including those that are not eligible for traffic."""
        instances = self._view.instances
        return instances if self._filter is NO_FILTER else tuple(self._filter.filter_instances(instances))

    def pick(self, key: str = "", *, tried: Collection[InstanceKey] = ()) -> Instance:
        """Pick an instance that is healthy and enabled and has a nonzero weight and port.

        If the service has reached its ``protect_threshold``, unhealthy instances are eligible too. A pick
        takes about a microsecond.

        Args:
            key: Hash key, such as a user ID. The ``consistent-hash`` strategy maps equal keys to the same
                instance.
            tried: Keys of instances to exclude because the request has already failed on them.

        Raises:
            Problem: 503 ``no_instance`` if no instance is eligible. Before the first list arrives, 503
                ``not_ready`` or the error with which the registry rejected the subscription. After the
                subscription has ended, 503 ``client_closed`` or 404 ``not_followed``.
        """
        view = self._view
        if (
            view.instances is not self._seen_instances
            or view.protect_threshold != self._seen_threshold
            or view.balancing is not self._service_balancing
        ):
            self._refresh_instances()
        chosen = self._balancer.pick(self._eligible_instances, self._filtered_instances, key, tried=tried)
        if chosen is None or self._subscription_state.end_reason is not None:
            raise self._no_instance_problem()
        return chosen

    @contextlib.contextmanager
    def request(self, key: str = "", *, tried: Collection[InstanceKey] = ()) -> Iterator[Instance]:
        """Pick an instance for a request, and record the outcome when the ``with`` block exits.

        ::

            with orders.request() as instance:
                response = await http.get(f"http://{instance.url_host}/")

        Any exception counts as a failure of the instance. A cancellation counts as a failure only if the
        instance appears to be hung. For more control, use :meth:`pick` and :attr:`Subscription.feedback`.

        Raises:
            Problem: The same errors as :meth:`pick`.
        """
        instance = self.pick(key, tried=tried)
        feedback = self._feedback
        began = feedback.clock()
        feedback.begun(instance.key)
        try:
            yield instance
        except Exception as error:
            # Assume that the instance responded, unless the exception is a network error.
            answered = not isinstance(error, OSError)
            if answered:
                feedback.answered(instance.key)
            feedback.ended(instance.key, feedback.clock() - began, failed=True, answered=answered)
            raise
        except BaseException:
            feedback.abandoned(instance.key)
            raise
        feedback.ended(instance.key, feedback.clock() - began)

    def _refresh_instances(self) -> None:
        view, instance_filter = self._view, self._filter
        instances = view.instances
        if instances is not self._seen_instances and len(self._feedback):
            self._feedback.look(instances)
        # Apply the health filter last, because the protection threshold also counts unhealthy instances.
        without_health = instance_filter._replace(healthy=None)
        self._filtered_instances = (
            instances if without_health == NO_FILTER else tuple(without_health.filter_instances(instances))
        )
        eligible = balance.eligible(self._filtered_instances, view.protect_threshold)
        if instance_filter.healthy is not None:
            eligible = tuple([i for i in eligible if i.healthy is instance_filter.healthy])
        self._balancer.apply_service_settings(view.balancing)
        eligible = instance_filter.exclude_idle_subsets(
            eligible, instances, view.protect_threshold, self._balancer.split
        )
        self._seen_instances, self._seen_threshold, self._service_balancing, self._eligible_instances = (
            instances,
            view.protect_threshold,
            view.balancing,
            eligible,
        )

    def _no_instance_problem(self) -> Problem:
        view, state = self._view, self._subscription_state
        if state.end_reason is not None:
            return copy_problem(state.end_reason)
        if not view.known:
            if state.problem is not None:
                return copy_problem(state.problem)
            return Problem("not_ready", f"the instance list of {view.service} has not been received yet")
        among = "" if self._filter is NO_FILTER else " that matches the filter"
        return Problem(
            "no_instance",
            f"{view.service} has no eligible instance{among} ({len(view.instances)} registered); "
            "an instance must be healthy and enabled, with a nonzero weight and port"
            + (", in a subset above 0%" if view.balancing.split else ""),
        )


class Subscription:
    """A service's instance list, which stays up to date until you unsubscribe or close the client.

    :meth:`rollbook.Client.subscribe` returns the same object to all callers that subscribe to the same
    service. While the client is disconnected, the last known list remains available.
    """

    def __init__(self, view: ServiceView, state: SubscriptionState, context: Surroundings) -> None:
        self._view = view
        self._subscription_state = state
        self._surroundings = context
        self._default_selection = self._make_selection(NO_FILTER, None)

    @property
    def service(self) -> ServiceKey:
        """The key of the subscribed service."""
        return self._view.service

    @property
    def problem(self) -> Problem | None:
        """The error with which the registry is currently rejecting the subscription, if any.

        A typical error is 429 ``limit_reached``. While this is set, the subscription keeps the last known
        list.
        """
        return self._subscription_state.problem

    @property
    def instances(self) -> tuple[Instance, ...]:
        """All instances, including those that are unhealthy or disabled.

        The same tuple is returned until the list changes.
        """
        return self._view.instances

    @property
    def view(self) -> ServiceView:
        """The underlying copy of the list, including its revision, digest and ``settled`` flag."""
        return self._view

    @property
    def feedback(self) -> Feedback:
        """The service's request statistics. Report outcomes here if you cannot use :meth:`request`."""
        return self._surroundings.feedback

    def pick(self, key: str = "", *, tried: Collection[InstanceKey] = ()) -> Instance:
        """Pick an instance for a request.

        Raises:
            Problem: The same errors as :meth:`Selection.pick`, which also describes the arguments.
        """
        return self._default_selection.pick(key, tried=tried)

    def request(
        self, key: str = "", *, tried: Collection[InstanceKey] = ()
    ) -> contextlib.AbstractContextManager[Instance]:
        """Pick an instance and record the outcome of the request. See :meth:`Selection.request`."""
        return self._default_selection.request(key, tried=tried)

    def balance_by(self, strategy: Strategy | Balancing | str | None) -> None:
        """Set the strategy that :meth:`pick` uses. See :meth:`where` for the accepted values.

        Raises:
            Problem: 400 ``bad_value`` if the strategy is invalid.
        """
        self._default_selection = self._make_selection(NO_FILTER, strategy)

    def where(
        self,
        *,
        cluster: str = "",
        selector: str = "",
        healthy: bool | None = None,
        strategy: Strategy | Balancing | str | None = None,
    ) -> Selection:
        """Return a view of the instances that match all given filters, with its own load balancer.

        ::

            near = orders.where(cluster="zone-a", selector="version in (2,3)")
            instance = near.pick()

        Args:
            cluster: Comma-separated instance clusters, which are usually zones. Defaults to all clusters.
            selector: Metadata selector (see :mod:`rollbook.selector`). Defaults to all instances.
            healthy: If ``True``, never pick an unhealthy instance, even when the service has reached its
                protection threshold.
            strategy: A strategy name (see ``docs/concepts/load-balancing.md``), a :class:`rollbook.Balancing`
                or a custom strategy. Defaults to the service settings.

        Raises:
            Problem: 400 ``bad_value`` if an argument is invalid.
        """
        instance_filter = InstanceFilter(
            parse_cluster_names(cluster) if cluster else None, healthy, parse_selector(selector)
        )
        is_unfiltered = instance_filter == InstanceFilter(None, None, MATCH_ALL)
        return self._make_selection(NO_FILTER if is_unfiltered else instance_filter, strategy)

    def _make_selection(
        self, instance_filter: InstanceFilter, strategy: Strategy | Balancing | str | None
    ) -> Selection:
        context = self._surroundings
        if isinstance(strategy, str):
            strategy = Balancing(strategy=strategy)
        if strategy is None or isinstance(strategy, Balancing):
            balancer = balance.Balancer(context, check_balancing(strategy or DEFAULT_BALANCING))
        else:
            balancer = balance.Balancer(context, strategy=strategy)
        return Selection(self._view, self._subscription_state, instance_filter, balancer, context.feedback)

    async def wait_for(self, condition: Callable[[tuple[Instance, ...]], bool]) -> tuple[Instance, ...]:
        """Wait until the instance list satisfies a condition, and return the list.

        Raises:
            Problem: 503 ``client_closed`` or 404 ``not_followed`` if the subscription has ended.
        """
        while not condition(self._view.instances):
            await self._subscription_state.wait_for_next_change()
        return self._view.instances

    async def changed(self) -> None:
        """Wait for the next change to the instance list.

        Raises:
            Problem: 503 ``client_closed`` or 404 ``not_followed`` if the subscription has ended.
        """
        await self._subscription_state.wait_for_next_change()

    async def changes(self) -> AsyncIterator[Update]:
        """Iterate over changes to the list. The first update reports all current instances as added.

        Changes are coalesced if the caller consumes them slowly. Iteration stops when the subscription ends.
        """
        watcher = ChangeCoalescer(i.key for i in self._view.instances)
        self._subscription_state.coalescers.append(watcher)
        try:
            while self._subscription_state.end_reason is None:
                event = self._subscription_state.next_event
                update = watcher.take_update(self._view.get_instance)
                if any(update):
                    yield update
                await event.wait()
        finally:
            self._subscription_state.coalescers.remove(watcher)

    async def __aiter__(self) -> AsyncIterator[tuple[Instance, ...]]:
        """Yield the current list, and then the new list after each change. Rapid changes are coalesced."""
        while self._subscription_state.end_reason is None:
            event = self._subscription_state.next_event
            yield self._view.instances
            await event.wait()


class Matching:
    """The services that match a pattern, each with an up-to-date instance list.

    An empty service remains in the set until the registry removes it (``--empty-service-after``). If the
    service reappears later, it has a new :class:`Subscription`. Matching services that the client subscribed
    to by name are included too.
    """

    def __init__(
        self,
        pattern: Pattern,
        state: SubscriptionState,
        find: Callable[[Pattern], dict[ServiceKey, Subscription]],
    ) -> None:
        self.pattern = pattern
        """The pattern that the services match."""
        self._subscription_state = state
        self._find_subscriptions = find

    @property
    def problem(self) -> Problem | None:
        """The error with which the registry rejected the pattern or some of its services, if any."""
        return self._subscription_state.problem

    @property
    def services(self) -> dict[ServiceKey, Subscription]:
        """The services that currently match the pattern."""
        return self._find_subscriptions(self.pattern)

    async def wait_for(
        self, condition: Callable[[dict[ServiceKey, Subscription]], bool]
    ) -> dict[ServiceKey, Subscription]:
        """Wait until the matching services satisfy a condition, and return them.

        Raises:
            Problem: 503 ``client_closed`` or 404 ``not_followed`` if the subscription has ended.
        """
        while not condition(services := self.services):
            await self._subscription_state.wait_for_next_change()
        return services

    async def changed(self) -> None:
        """Wait until a matching service is added or removed.

        Raises:
            Problem: 503 ``client_closed`` or 404 ``not_followed`` if the subscription has ended.
        """
        await self._subscription_state.wait_for_next_change()

    async def __aiter__(self) -> AsyncIterator[dict[ServiceKey, Subscription]]:
        """Yield the matching services now and after each addition or removal, until the subscription ends."""
        while self._subscription_state.end_reason is None:
            event = self._subscription_state.next_event
            yield self.services
            await event.wait()

"""A client's subscriptions to services, by name and by pattern, and the instance lists that they deliver."""

from collections.abc import Callable

from rollbook import events, protocol
from rollbook._session.core.outbox import Outbox, PendingFollow, PendingSubscribe
from rollbook.errors import Problem, problem_from_details
from rollbook.model.identifiers import ServiceKey
from rollbook.model.limits import MAX_HELD_PER_FRAME
from rollbook.patterns import Pattern
from rollbook.service_view import RevisionMismatchError, ServiceView


def _read_settings(view: ServiceView) -> tuple[object, ...]:
    return view.protect_threshold, view.balancing, view.proxy, view.settings_unknown


class ServiceSubscriptions:
    """Keeps one view per service for as long as a subscription by name or by pattern covers it."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self.views: dict[ServiceKey, ServiceView] = {}
        """The instance lists of all services that are subscribed to by name or by pattern."""
        self.patterns: dict[Pattern, None] = {}
        self.refused_services: dict[ServiceKey, Problem] = {}
        """The registry's error for each rejected subscription by name."""
        self._subscribed_services: set[ServiceKey] = set()
        self._subscribe_ids: dict[ServiceKey, int] = {}

    def follow_service(self, service: ServiceKey) -> ServiceView:
        view = self.views.get(service) or self._add_service_view(service)
        if service not in self._subscribed_services:
            self._subscribed_services.add(service)
            if self._outbox.is_connected:
                self._request_list(view)
        return view

    def unfollow_service(self, service: ServiceKey) -> None:
        if service not in self._subscribed_services:
            return
        self._subscribed_services.discard(service)
        self.refused_services.pop(service, None)
        if not self._matches_any_pattern(service):
            del self.views[service]
        if self._outbox.is_connected:
            namespace, group, name = service
            self._outbox.frames.append(protocol.Unsubscribe(namespace=namespace, group=group, service=name))

    def follow_pattern(self, pattern: Pattern) -> None:
        if pattern not in self.patterns:
            self.patterns[pattern] = None
            if self._outbox.is_connected:
                self._request_pattern(pattern, {})

    def unfollow_pattern(self, pattern: Pattern) -> None:
        if pattern not in self.patterns:
            return
        del self.patterns[pattern]
        for service in [
            s for s in self.views if self._is_followed_by_pattern(s) and not self._matches_any_pattern(s)
        ]:
            del self.views[service]
        if self._outbox.is_connected:
            namespace, group, name = pattern
            self._outbox.frames.append(protocol.Unfollow(namespace=namespace, group=group, pattern=name))

    def refresh_list(self, service: ServiceKey) -> None:
        """Compare an instance list with the registry's copy, in case a delta was lost."""
        view = self.views.get(service)
        if view is not None and self._outbox.is_connected:
            self._request_list(view)

    def send_ack(self, ack: protocol.Ack) -> None:
        """Send a deferred acknowledgment. The registry ignores it unless that revision is in flight."""
        if self._outbox.is_connected:
            self._outbox.frames.append(ack)

    def on_connected(self) -> None:
        for view in self.views.values():
            view.reset_confirmation()
        for service in self._subscribed_services:
            self._request_list(self.views[service])
        offered: dict[ServiceKey, None] = {}
        for pattern in self.patterns:
            self._request_pattern(pattern, offered)

    def on_disconnected(self) -> None:
        self._subscribe_ids.clear()

    def on_list_frame(
        self,
        frame: protocol.Delta | protocol.Snapshot | protocol.Current,
        defer_ack: Callable[[protocol.Ack], bool] | None,
    ) -> None:
        """Apply a list or a change to it, and acknowledge it unless ``defer_ack`` returns true."""
        service = frame.service_key
        view = self.views.get(service)
        if view is None:
            if not isinstance(frame, protocol.Snapshot) or not self._matches_any_pattern(service):
                return
            view = self._add_service_view(service)
        self._outbox.pending.pop(self._subscribe_ids.pop(service, 0), None)
        self.refused_services.pop(service, None)
        at = 0.0
        settings = _read_settings(view)
        try:
            if isinstance(frame, protocol.Delta):
                change = view.apply_delta(frame)
                at = frame.at
            elif isinstance(frame, protocol.Snapshot):
                change = view.apply_snapshot(frame)
            else:
                change = view.apply_current(frame)
        except RevisionMismatchError:
            self._request_list(view, full=True)
            return
        ack = protocol.Ack(
            namespace=frame.namespace, group=frame.group, service=frame.service, revision=frame.revision
        )
        if defer_ack is None or not defer_ack(ack):
            self._outbox.frames.append(ack)
        # Report a snapshot even if nothing changed, because callers may be waiting for the first list.
        settings_changed = settings != _read_settings(view)
        if change or settings_changed or not isinstance(frame, protocol.Delta):
            self._outbox.events.append(events.ListChanged(service, change, at))

    def on_followed(self, frame: protocol.Followed) -> None:
        request = self._outbox.pending.pop(frame.id, None)
        if not isinstance(request, PendingFollow) or request.pattern not in self.patterns:
            return
        pattern = request.pattern
        matching = {ServiceKey(pattern.namespace, group, name) for group, name in frame.services}
        for service in matching:
            if service not in self.views:
                self._add_service_view(service)
        # The registry sends no other notice for a service that was removed before its list arrived.
        for service, view in list(self.views.items()):
            if (
                not view.known
                and service not in matching
                and self._is_followed_by_pattern(service)
                and pattern.matches(service)
            ):
                self.on_vanished(service)
        # Check the type, because a pattern without wildcards is equal to the key of a service.
        if not any(isinstance(p, PendingFollow) and p == request for p in self._outbox.pending.values()):
            problem = problem_from_details(frame.problem) if frame.problem is not None else None
            self._outbox.events.append(events.PatternAnswered(pattern, problem))

    def on_vanished(self, service: ServiceKey) -> None:
        self._outbox.pending.pop(self._subscribe_ids.pop(service, 0), None)
        # If the client has since subscribed by name, keep the view. Its list has already been requested.
        if service in self.views and self._is_followed_by_pattern(service):
            change = self.views.pop(service).clear_vanished()
            if change:
                self._outbox.events.append(events.ListChanged(service, change, 0.0))
            self._outbox.events.append(events.Lost(service))

    def on_omitted(self, frame: protocol.Omitted) -> None:
        service = frame.service_key
        self._outbox.events.append(events.NotListed(service, problem_from_details(frame.problem)))
        self.on_vanished(service)

    def on_settled(self) -> None:
        # Emit an event even if the list is unchanged, because callers may be waiting for `settled`.
        for service, view in self.views.items():
            self._outbox.events.append(events.ListChanged(service, view.drop_retained(), 0.0))

    def on_gone(self, frame: protocol.Gone) -> None:
        for service, view in self.views.items():
            change = view.drop_retained_of(frame.owners)
            if change:
                self._outbox.events.append(events.ListChanged(service, change, 0.0))

    def on_refused(self, service: ServiceKey, problem: Problem) -> None:
        if service in self._subscribed_services:
            self.refused_services[service] = problem
        self._outbox.events.append(events.NotListed(service, problem))

    def _request_list(self, view: ServiceView, *, full: bool = False) -> None:
        """Subscribe to a service. Unless ``full`` is set, send the cached revision to avoid a snapshot."""
        namespace, group, name = view.service
        has_list = view.known and not full
        self._outbox.pending.pop(self._subscribe_ids.pop(view.service, 0), None)
        id_ = self._subscribe_ids[view.service] = self._outbox.add_request(PendingSubscribe(view.service))
        self._outbox.frames.append(
            protocol.Subscribe(
                id=id_,
                namespace=namespace,
                group=group,
                service=name,
                revision=view.revision if has_list else "",
                digest=view.digest if has_list else "",
                named=view.service in self._subscribed_services,
            )
        )

    def _matches_any_pattern(self, service: ServiceKey) -> bool:
        return any(pattern.matches(service) for pattern in self.patterns)

    def _is_followed_by_pattern(self, service: ServiceKey) -> bool:
        return service not in self._subscribed_services

    def _add_service_view(self, service: ServiceKey) -> ServiceView:
        view = self.views[service] = ServiceView(service)
        if self._matches_any_pattern(service):
            self._outbox.events.append(events.Found(service))
        return view

    def _request_pattern(self, pattern: Pattern, offered: dict[ServiceKey, None]) -> None:
        """Subscribe to a pattern, and tell the registry which matching lists are already cached.

        ``offered`` tracks the lists reported for earlier patterns, so that each is reported only once.
        """
        namespace, group, name = pattern
        known_lists = []
        for service, view in self.views.items():
            if (
                self._is_followed_by_pattern(service)
                and view.known
                and service not in offered
                and pattern.matches(service)
            ):
                offered[service] = None
                known_lists.append(
                    protocol.HeldList(
                        service=service.name, group=service.group, revision=view.revision, digest=view.digest
                    )
                )
        for start in range(0, max(1, len(known_lists)), MAX_HELD_PER_FRAME):
            self._outbox.frames.append(
                protocol.Follow(
                    id=self._outbox.add_request(PendingFollow(pattern)),
                    namespace=namespace,
                    group=group,
                    pattern=name,
                    held=known_lists[start : start + MAX_HELD_PER_FRAME],
                )
            )

"""The client's session state machine, which performs no I/O.

:class:`SessionState` stores the desired state of the process: its entries, its subscriptions and, for the
operator, the pods that are terminating or gone. From this, it computes the messages that bring the registry
in sync. The same logic handles the first connection, a reconnection and a registry restart.

After each call, the caller must send the messages from :meth:`SessionState.take_outgoing_frames` and handle
the events from :meth:`SessionState.take_session_events`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from rollbook import events, protocol, timeouts
from rollbook.config_view import ConfigView
from rollbook.errors import Problem, copy_problem, problem_from_details
from rollbook.model.config_versions import ConfigRef
from rollbook.model.identifiers import ServiceKey
from rollbook.model.limits import MAX_ENTRIES_PER_FRAME, MAX_HELD_PER_FRAME
from rollbook.service_view import RevisionMismatchError, ServiceView

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from rollbook.model import Entry, EntryRef
    from rollbook.model.config_versions import ConfigVersion
    from rollbook.model.identifiers import LeaseId
    from rollbook.patterns import Pattern

REGISTER_BATCH_SIZE: Final = 500
"""Maximum entries per ``register`` message, so that one message cannot stall the registry's event loop."""

_REGISTER_BATCH_CHARACTERS: Final = 256 * 1024
"""Metadata after which a ``register`` message ends, so that it stays within the registry's frame limits."""

_STATUS_MESSAGE: Final = "configstatus"
"""Identifies a rejection from a registry that is too old to accept the status of configuration files."""

_CONFIG_MESSAGE: Final = "subscribeconfig"
"""Identifies a rejection from a registry that is too old to support configurations.

Such a registry cannot decode the request, so its error has no request ID and only names the message type.
"""


class _PendingRegister(NamedTuple):
    refs: tuple[EntryRef, ...]


class _PendingDeregister(NamedTuple):
    refs: tuple[EntryRef, ...]


class _PendingClosePods(NamedTuple):
    uids: tuple[str, ...]


class _PendingFencePods(NamedTuple):
    uids: tuple[str, ...]


class _PendingSynced(NamedTuple):
    pass


class _PendingSubscribe(NamedTuple):
    service: ServiceKey


class _PendingFollow(NamedTuple):
    pattern: Pattern


class _PendingConfig(NamedTuple):
    config: ConfigRef


_PendingRequest = (
    _PendingRegister
    | _PendingDeregister
    | _PendingClosePods
    | _PendingFencePods
    | _PendingSynced
    | _PendingSubscribe
    | _PendingFollow
    | _PendingConfig
    | None
)


class SessionState:
    defer_ack: Callable[[protocol.Ack], bool] | None = None
    """Lets the bridge and xDS hold up drains. If it returns true, :meth:`send_ack` must be called later."""

    def __init__(self, lease: LeaseId, *, kind: protocol.SessionKind = "session", epoch: int = 0) -> None:
        self.lease = lease
        self.kind: protocol.SessionKind = kind
        self.epoch = epoch
        self.term = 0
        self.boot = ""
        self.heartbeat_interval = timeouts.DEFAULT_HEARTBEAT_INTERVAL
        self.attached = False
        self.dead = False
        self.death_reason = ""
        """The reason for closing the connection. Valid only while ``dead`` is true."""
        self.silent = False
        """Whether the registry has stopped responding, in which case the closing handshake is skipped."""
        self.entries: dict[EntryRef, Entry] = {}
        self.views: dict[ServiceKey, ServiceView] = {}
        """The instance lists of all services that are subscribed to by name or by pattern."""
        self.patterns: dict[Pattern, None] = {}
        self.refused_services: dict[ServiceKey, Problem] = {}
        """The registry's error for each rejected subscription by name."""
        self.configs: dict[ConfigRef, ConfigView] = {}
        """The configurations that the client is watching."""
        self.lease_problem: Problem | None = None
        """The error with which the registry rejected the lease, if any."""
        self._subscribed_services: set[ServiceKey] = set()
        self._connected = False
        self._attaching = False
        self._confirmed: set[EntryRef] = set()
        self._rejections: dict[EntryRef, Problem] = {}
        self._down_refs: set[EntryRef] = set()
        self._to_register: dict[EntryRef, None] = {}
        self._register_singly: set[EntryRef] = set()
        # Maps each entry with a registration in flight to the ID of its latest request.
        self._registering: dict[EntryRef, int] = {}
        self._to_deregister: dict[EntryRef, None] = {}
        # Maps each entry that is being removed to the ID of its latest request, or to 0 if none was sent.
        self.deregistering: dict[EntryRef, int] = {}
        self._terminating_pods: dict[str, bool] = {}
        self._fenced_pods: dict[str, tuple[protocol.GonePod, bool]] = {}
        self._pending_requests: dict[int, _PendingRequest] = {}
        self._subscribe_ids: dict[ServiceKey, int] = {}
        self._config_ids: dict[ConfigRef, int] = {}
        self._configs_problem: Problem | None = None
        self._config_status: tuple[list[protocol.ConfigDelivery], str] | None = None
        self._accepts_status = True
        self._next_id = 0
        self._outgoing_frames: list[protocol.ClientFrame] = []
        self._outgoing_events: list[events.Event] = []
        self._last_received = 0.0
        self._last_heartbeat = 0.0
        self._ping_sent: float | None = None
        self._synced_due = False
        self._has_synced = False
        self._accepts_nodes = False

    def put_entries(self, entries: Iterable[Entry]) -> None:
        """Register or update entries. Their ``alive`` values override :meth:`set_down_entries`."""
        for entry in entries:
            ref = entry.ref
            self.entries[ref] = entry
            if entry.alive is True:
                self._down_refs.discard(ref)
            else:
                self._down_refs.add(ref)
            if ref in self._to_deregister:
                del self._to_deregister[ref], self.deregistering[ref]
            self._confirmed.discard(ref)
            self._rejections.pop(ref, None)
            self._to_register[ref] = None
        self._send_pending_changes()

    def remove_entries(self, refs: Iterable[EntryRef]) -> None:
        for given_ref in refs:
            entry = self.entries.pop(given_ref, None)
            if entry is not None:
                # Use the stored reference. The caller's may compare equal and still be invalid on the wire,
                # for example if its port is 80.0 instead of 80.
                ref = entry.ref
                self._to_register.pop(ref, None)
                self._confirmed.discard(ref)
                self._rejections.pop(ref, None)
                self._down_refs.discard(ref)
                self._to_deregister[ref] = None
                self.deregistering[ref] = 0
        self._send_pending_changes()

    @property
    def attaching(self) -> bool:
        return self._attaching

    def is_confirmed(self, ref: EntryRef) -> bool:
        """Return whether the registry has accepted the latest version of the entry."""
        return ref in self._confirmed

    def get_rejection(self, ref: EntryRef) -> Problem | None:
        return self._rejections.get(ref)

    def set_down_entries(self, down: Iterable[EntryRef], now: float) -> None:
        """Replace the set of unhealthy entries, and send a heartbeat immediately if it has changed."""
        # Use the stored references, for the reason given in `remove_entries`.
        down_refs = {self.entries[ref].ref for ref in down if ref in self.entries}
        if down_refs != self._down_refs:
            # Update the entries too, so that the next registration reports the same health.
            for ref in down_refs ^ self._down_refs:
                self.entries[ref] = msgspec.structs.replace(self.entries[ref], alive=ref not in down_refs)
            self._down_refs = down_refs
            if self.attached:
                self._send_heartbeat(now)

    def follow_service(self, service: ServiceKey) -> ServiceView:
        view = self.views.get(service) or self._add_service_view(service)
        if service not in self._subscribed_services:
            self._subscribed_services.add(service)
            if self._connected:
                self._request_list(view)
        return view

    def unfollow_service(self, service: ServiceKey) -> None:
        if service not in self._subscribed_services:
            return
        self._subscribed_services.discard(service)
        self.refused_services.pop(service, None)
        if not self._matches_any_pattern(service):
            del self.views[service]
        if self._connected:
            namespace, group, name = service
            self._queue_frame(protocol.Unsubscribe(namespace=namespace, group=group, service=name))

    def follow_pattern(self, pattern: Pattern) -> None:
        if pattern not in self.patterns:
            self.patterns[pattern] = None
            if self._connected:
                self._request_pattern(pattern, {})

    def unfollow_pattern(self, pattern: Pattern) -> None:
        if pattern not in self.patterns:
            return
        del self.patterns[pattern]
        for service in [
            s for s in self.views if self._is_followed_by_pattern(s) and not self._matches_any_pattern(s)
        ]:
            del self.views[service]
        if self._connected:
            namespace, group, name = pattern
            self._queue_frame(protocol.Unfollow(namespace=namespace, group=group, pattern=name))

    def refresh_list(self, service: ServiceKey) -> None:
        """Compare an instance list with the registry's copy, in case a delta was lost."""
        view = self.views.get(service)
        if view is not None and self._connected:
            self._request_list(view)

    def send_ack(self, ack: protocol.Ack) -> None:
        """Send a deferred acknowledgment. The registry ignores it unless that revision is in flight."""
        if self._connected:
            self._queue_frame(ack)

    def follow_config(self, config: ConfigRef, known: ConfigVersion | None = None) -> ConfigView:
        """Subscribe to a configuration. ``known`` is a version cached by an earlier run of the process."""
        view = self.configs.get(config)
        if view is None:
            view = self.configs[config] = ConfigView(config, known)
            if self._connected:
                self._request_config(view)
        return view

    def unfollow_config(self, config: ConfigRef) -> None:
        if self.configs.pop(config, None) is None:
            return
        self._pending_requests.pop(self._config_ids.pop(config, 0), None)
        if self._connected and self._configs_problem is None:
            (namespace, group, data_id), tag = config
            self._queue_frame(
                protocol.UnsubscribeConfig(namespace=namespace, group=group, data_id=data_id, tag=tag)
            )

    def refresh_config(self, config: ConfigRef) -> None:
        """Retry a configuration subscription that the registry rejected."""
        view = self.configs.get(config)
        if view is not None and self._connected:
            self._request_config(view)

    def set_config_status(self, configs: list[protocol.ConfigDelivery], owner: str) -> None:
        """Report the state of the sidecar's files if it has changed, and again on each new connection."""
        if (configs, owner) != self._config_status:
            self._config_status = configs, owner
            self._send_config_status()

    def _send_config_status(self) -> None:
        if self._config_status is not None and self._connected and self._accepts_status:
            configs, owner = self._config_status
            self._next_id += 1
            self._queue_frame(protocol.ConfigStatus(id=self._next_id, configs=configs, owner=owner))

    def announce_terminating_pods(self, uids: Iterable[str]) -> None:
        """Report that pods are terminating. Only the operator calls this and the next three methods."""
        for uid in uids:
            self._terminating_pods.setdefault(uid, False)
        self._send_pending_changes()

    def announce_fenced_pods(self, pods: Iterable[protocol.GonePod]) -> None:
        for pod in pods:
            if pod.uid not in self._fenced_pods:
                self._fenced_pods[pod.uid] = (pod, False)
                self._terminating_pods.pop(pod.uid, None)
        self._send_pending_changes()

    def forget_gone_pods(self, uids: Iterable[str]) -> None:
        """Forget these pods, so that they are not reported again after a registry restart."""
        for uid in uids:
            self._terminating_pods.pop(uid, None)
            self._fenced_pods.pop(uid, None)

    def mark_synced(self) -> None:
        """Report that all pods have been put, so the registry can remove earlier operators' entries."""
        self._synced_due = self._has_synced = True
        self._send_pending_changes()

    def request_barrier(self, services: Iterable[ServiceKey], timeout: float) -> int:
        """Request a barrier, and return the ID of the resulting :class:`rollbook.events.Answered` event."""
        names = [(s.namespace, s.group, s.name) for s in services]
        return self._send_or_fail(lambda id_: protocol.Barrier(id=id_, services=names, timeout=timeout))

    def request_release(self) -> int:
        """Release the lease, and return the ID of the resulting :class:`rollbook.events.Answered` event."""
        self.entries.clear()
        self._to_register.clear()
        for ref in self._to_deregister:
            del self.deregistering[ref]
        self._to_deregister.clear()
        self._confirmed.clear()
        self._rejections.clear()
        self._down_refs.clear()
        return self._send_or_fail(lambda id_: protocol.Release(id=id_))

    def on_connected(self, now: float) -> None:
        self._connected = True
        self.dead = self.silent = False
        self._last_received = now
        self._ping_sent = None
        if self.entries or self._to_deregister or self.kind == "operator":
            self._request_attach()
        for view in self.views.values():
            view.reset_confirmation()
        for service in self._subscribed_services:
            self._request_list(self.views[service])
        offered: dict[ServiceKey, None] = {}
        for pattern in self.patterns:
            self._request_pattern(pattern, offered)
        self._configs_problem = None
        # The status must precede the subscriptions, which would otherwise count as delivered for a moment. It
        # therefore cannot wait for the registry to advertise support.
        self._accepts_status = True
        self._send_config_status()
        for config in self.configs.values():
            self._request_config(config)

    def on_disconnected(self) -> None:
        """Queue in-flight changes for the next connection, and fail in-flight barriers and releases."""
        self._connected = self.attached = self._attaching = False
        # The next connection may reach a registry that accepts the lease.
        self.lease_problem = None
        self._outgoing_frames.clear()
        self._subscribe_ids.clear()
        self._config_ids.clear()
        for config in self.configs.values():
            config.confirmed = False
        self._registering.clear()
        pending, self._pending_requests = self._pending_requests, {}
        for id_, request in pending.items():
            match request:
                case _PendingRegister(refs):
                    self._to_register.update({r: None for r in refs if r in self.entries})
                case _PendingDeregister(refs):
                    self._to_deregister.update({r: None for r in refs if r not in self.entries})
                case None:
                    self._queue_event(
                        events.Answered(id_, None, Problem("registry_unreachable", "the connection was lost"))
                    )
                case _PendingClosePods(uids):
                    self._terminating_pods.update({u: False for u in uids if u in self._terminating_pods})
                case _PendingFencePods(uids):
                    self._fenced_pods.update(
                        {u: (self._fenced_pods[u][0], False) for u in uids if u in self._fenced_pods}
                    )
                case _PendingSynced():
                    self._synced_due = True
        self.deregistering = dict.fromkeys(self._to_deregister, 0)

    def on_frame_received(self, frame: protocol.RegistryFrame, now: float) -> None:  # noqa: C901, PLR0912  # one case per frame type
        self._last_received = now
        self._ping_sent = None
        match frame:
            case protocol.Delta() | protocol.Snapshot() | protocol.Current():
                self._on_list_frame(frame)
            case protocol.Config():
                self._on_config(frame)
            case protocol.Followed():
                self._on_followed(frame)
            case protocol.Vanished():
                self._on_service_vanished(frame.service_key)
            case protocol.Omitted():
                service = frame.service_key
                self._queue_event(events.NotListed(service, problem_from_details(frame.problem)))
                self._on_service_vanished(service)
            case protocol.Attached():
                self._on_attached(frame, now)
            case protocol.Done():
                self._on_request_done(frame)
            case protocol.Refused():
                self._on_request_refused(frame)
            case protocol.LeaseEnded():
                if frame.lease == self.lease and self.attached:
                    self.term = max(self.term, frame.term)
                    self._queue_event(events.Ended(self.term))
                    self.attached = False
                    self._request_attach()
            case protocol.Settled():
                # Emit an event even if the list is unchanged, because callers may be waiting for `settled`.
                for service, view in self.views.items():
                    self._queue_event(events.ListChanged(service, view.drop_retained(), 0.0))
            case protocol.Gone():
                for service, view in self.views.items():
                    change = view.drop_retained_of(frame.owners)
                    if change:
                        self._queue_event(events.ListChanged(service, change, 0.0))
            case protocol.Goodbye(reason=reason):
                self._mark_dead(f"the registry closed the session: {reason}")
            case protocol.Pong():
                pass

    def on_tick(self, now: float, running_now: float) -> None:
        """Send any heartbeat or ping that is due, and detect an unresponsive registry.

        Args:
            now: Monotonic time in seconds, used to schedule heartbeats and pings.
            running_now: Time from a :class:`StallAwareClock`, used for the ping timeout. It excludes pauses
                of this process, which would otherwise look like a registry failure.
        """
        if not self._connected:
            return
        if self.attached and now - self._last_heartbeat >= self.heartbeat_interval:
            self._send_heartbeat(now)
        if self._ping_sent is None:
            if now - self._last_received >= timeouts.PING_IDLE_SECONDS:
                self._ping_sent = running_now
                self._queue_frame(protocol.Ping())
        elif running_now - self._ping_sent >= timeouts.PING_TIMEOUT:
            self.silent = True
            self._mark_dead(f"no response to a ping within {timeouts.PING_TIMEOUT:g} s")

    def take_outgoing_frames(self) -> list[protocol.ClientFrame]:
        taken, self._outgoing_frames = self._outgoing_frames, []
        return taken

    def take_session_events(self) -> list[events.Event]:
        taken, self._outgoing_events = self._outgoing_events, []
        return taken

    def _queue_frame(self, frame: protocol.ClientFrame) -> None:
        self._outgoing_frames.append(frame)

    def _queue_event(self, event: events.Event) -> None:
        self._outgoing_events.append(event)

    def _mark_dead(self, reason: str) -> None:
        self.dead = True
        self.death_reason = reason

    def _add_request(self, request: _PendingRequest) -> int:
        self._next_id += 1
        self._pending_requests[self._next_id] = request
        return self._next_id

    def _send_or_fail(self, make_frame: Callable[[int], protocol.ClientFrame]) -> int:
        id_ = self._add_request(None)
        if self._connected:
            self._queue_frame(make_frame(id_))
        else:
            del self._pending_requests[id_]
            self._queue_event(
                events.Answered(id_, None, Problem("registry_unreachable", "not connected to a registry"))
            )
        return id_

    def _request_attach(self) -> None:
        if not self._attaching:
            self._attaching = True
            self.lease_problem = None
            self._queue_frame(
                protocol.Attach(lease=self.lease, term=self.term, kind=self.kind, epoch=self.epoch)
            )

    def _on_attached(self, frame: protocol.Attached, now: float) -> None:
        self._attaching = False
        self.attached = True
        self.term = frame.term
        self.heartbeat_interval = frame.beat_interval
        self._accepts_nodes = frame.accepts_nodes
        self._last_heartbeat = now
        if frame.boot != self.boot:
            if self.boot:
                self._queue_event(events.Rebooted(frame.boot))
            self.boot = frame.boot
            self._terminating_pods = dict.fromkeys(self._terminating_pods, False)
            self._fenced_pods = {uid: (pod, False) for uid, (pod, _) in self._fenced_pods.items()}
            if self._has_synced:
                self._synced_due = True
        # Register all entries again. This is cheap, and works no matter which earlier requests arrived.
        self._confirmed.clear()
        self._rejections.clear()
        self._to_register = dict.fromkeys(self.entries)
        self._send_pending_changes()

    def _send_heartbeat(self, now: float) -> None:
        self._last_heartbeat = now
        # Omit invalid references, which would cause the whole heartbeat to be rejected. Include entries that
        # were rejected for other reasons, because the registry may still hold an older version of them.
        down = [ref for ref in self._down_refs if not _is_unnameable(self._rejections.get(ref))]
        self._queue_frame(protocol.Beat(term=self.term, down=sorted(down, key=repr)))

    def _request_list(self, view: ServiceView, *, full: bool = False) -> None:
        """Subscribe to a service. Unless ``full`` is set, send the cached revision to avoid a snapshot."""
        namespace, group, name = view.service
        has_list = view.known and not full
        self._pending_requests.pop(self._subscribe_ids.pop(view.service, 0), None)
        id_ = self._subscribe_ids[view.service] = self._add_request(_PendingSubscribe(view.service))
        self._queue_frame(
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
            self._queue_event(events.Found(service))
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
            self._queue_frame(
                protocol.Follow(
                    id=self._add_request(_PendingFollow(pattern)),
                    namespace=namespace,
                    group=group,
                    pattern=name,
                    held=known_lists[start : start + MAX_HELD_PER_FRAME],
                )
            )

    def _on_followed(self, frame: protocol.Followed) -> None:
        request = self._pending_requests.pop(frame.id, None)
        if not isinstance(request, _PendingFollow) or request.pattern not in self.patterns:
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
                self._on_service_vanished(service)
        if request not in self._pending_requests.values():
            problem = problem_from_details(frame.problem) if frame.problem is not None else None
            self._queue_event(events.PatternAnswered(pattern, problem))

    def _on_service_vanished(self, service: ServiceKey) -> None:
        self._pending_requests.pop(self._subscribe_ids.pop(service, 0), None)
        # If the client has since subscribed by name, keep the view. Its list has already been requested.
        if service in self.views and self._is_followed_by_pattern(service):
            change = self.views.pop(service).clear_vanished()
            if change:
                self._queue_event(events.ListChanged(service, change, 0.0))
            self._queue_event(events.Lost(service))

    def _send_pending_changes(self) -> None:
        """Send all queued changes, with registrations ahead of removals."""
        if not self.attached:
            if self._connected and (
                self._to_register or self._to_deregister or self._terminating_pods or self._fenced_pods
            ):
                self._request_attach()
            return
        singly = [r for r in self._to_register if r in self._register_singly]
        together = [r for r in self._to_register if r not in self._register_singly]
        self._to_register.clear()
        self._register_singly.clear()
        chunks: list[tuple[EntryRef, ...]] = [(r,) for r in singly]
        chunks += self._split_into_batches(together)
        for refs in chunks:
            id_ = self._add_request(_PendingRegister(refs))
            self._registering.update(dict.fromkeys(refs, id_))
            self._queue_frame(protocol.Register(id=id_, entries=self._get_accepted_entries(refs)))
        if self._to_deregister:
            batch = tuple(self._to_deregister)[:MAX_ENTRIES_PER_FRAME]
            for ref in batch:
                del self._to_deregister[ref]
            self._request_deregister(batch)
        uids = tuple(uid for uid, is_sent in self._terminating_pods.items() if not is_sent)
        if uids:
            self._terminating_pods.update(dict.fromkeys(uids, True))
            self._queue_frame(protocol.Close(id=self._add_request(_PendingClosePods(uids)), uids=list(uids)))
        gone = [pod for pod, is_sent in self._fenced_pods.values() if not is_sent]
        if gone:
            for pod in gone:
                self._fenced_pods[pod.uid] = (pod, True)
            self._queue_frame(
                protocol.Fence(id=self._add_request(_PendingFencePods(tuple(p.uid for p in gone))), pods=gone)
            )
        if self._synced_due and not any(
            isinstance(p, _PendingRegister) for p in self._pending_requests.values()
        ):
            # `synced` must follow all registration responses, because a rejected batch has to be resent.
            self._synced_due = False
            self._queue_frame(protocol.Synced(id=self._add_request(_PendingSynced())))

    def _split_into_batches(self, refs: Iterable[EntryRef]) -> Iterator[tuple[EntryRef, ...]]:
        batch: list[EntryRef] = []
        size = 0
        for ref in refs:
            batch.append(ref)
            size += sum(len(key) + len(value) + 1 for key, value in self.entries[ref].metadata.items())
            if len(batch) == REGISTER_BATCH_SIZE or size > _REGISTER_BATCH_CHARACTERS:
                yield tuple(batch)
                batch, size = [], 0
        if batch:
            yield tuple(batch)

    def _get_accepted_entries(self, refs: Iterable[EntryRef]) -> list[Entry]:
        entries = [self.entries[r] for r in refs]
        return entries if self._accepts_nodes else [_without_node(entry) for entry in entries]

    def _request_deregister(self, refs: tuple[EntryRef, ...]) -> None:
        id_ = self._add_request(_PendingDeregister(refs))
        self.deregistering.update(dict.fromkeys(refs, id_))
        self._queue_frame(protocol.Deregister(id=id_, entries=list(refs)))

    def _report_deregistered(self, refs: tuple[EntryRef, ...]) -> None:
        """Emit ``Withdrawn`` for the entries that have not been put or removed again since the request."""
        gone = tuple(r for r in refs if r not in self.entries and r not in self.deregistering)
        self._queue_event(events.Withdrawn(gone))

    def _on_request_done(self, frame: protocol.Done) -> None:
        match self._pending_requests.pop(frame.id, _PendingDeregister(())):
            case _PendingRegister(refs):
                # An entry that has been updated since is confirmed by the response to its latest request.
                answered = _pop_answered_refs(self._registering, refs, frame.id)
                accepted = tuple(r for r in answered if r in self.entries)
                self._confirmed.update(accepted)
                self._queue_event(events.Confirmed(accepted))
            case _PendingDeregister(refs) if refs:
                _pop_answered_refs(self.deregistering, refs, frame.id)
                self._report_deregistered(refs)
            case None:
                self._queue_event(events.Answered(frame.id, frame, None))
            case _:
                pass
        if self._to_deregister or self._synced_due:
            self._send_pending_changes()

    def _on_request_refused(self, frame: protocol.Refused) -> None:  # noqa: C901  # one case per request type
        problem = problem_from_details(frame.problem)
        match self._pending_requests.pop(frame.id, _PendingDeregister(())):
            case _PendingRegister(refs):
                _pop_answered_refs(self._registering, refs, frame.id)
                self._on_register_refused(refs, problem)
            case _PendingDeregister(refs) if refs:
                _pop_answered_refs(self.deregistering, refs, frame.id)
                self._on_deregister_refused(refs)
            case None:
                self._queue_event(events.Answered(frame.id, None, problem))
            case _PendingSubscribe(service):
                if service in self._subscribed_services:
                    self.refused_services[service] = problem
                self._queue_event(events.NotListed(service, problem))
            case _PendingFollow(pattern):
                self._queue_event(events.PatternAnswered(pattern, problem))
            case _PendingConfig(config):
                self._on_config_refused(config, problem)
            case _ if frame.id == 0 and problem.code == "bad_frame" and _CONFIG_MESSAGE in problem.detail:
                self._on_configs_not_supported()
            case _ if frame.id == 0 and problem.code == "bad_frame" and _STATUS_MESSAGE in problem.detail:
                self._accepts_status = False
            case _ if frame.id == 0:
                self._attaching = False
                self.lease_problem = problem
                self._queue_event(events.LeaseRefused(problem))
            case _:
                self._queue_event(events.Answered(frame.id, None, problem))

    def _on_register_refused(self, refs: tuple[EntryRef, ...], problem: Problem) -> None:
        if len(refs) == 1:
            (ref,) = refs
            # Ignore the rejection if a newer version of the entry is queued or in flight.
            if ref in self.entries and ref not in self._to_register and ref not in self._registering:
                self._rejections[ref] = problem
                self._queue_event(events.Rejected(ref, problem))
        else:
            # One bad entry fails the whole batch, so resend the entries individually.
            again = [r for r in refs if r in self.entries]
            self._register_singly.update(again)
            self._to_register.update(dict.fromkeys(again))
        self._send_pending_changes()

    def _on_deregister_refused(self, refs: tuple[EntryRef, ...]) -> None:
        if len(refs) == 1:
            # Either the reference or the lease was rejected. In both cases, the entry is not registered.
            self._report_deregistered(refs)
        else:
            # One bad reference fails the whole batch, so resend the references individually. Skip any entry
            # that has been put again since.
            for ref in refs:
                if ref not in self.entries:
                    self._request_deregister((ref,))
        self._send_pending_changes()

    def _request_config(self, view: ConfigView, *, full: bool = False) -> None:
        """Subscribe to a configuration. Unless ``full`` is set, send the MD5 hash of the cached content."""
        if self._configs_problem is not None:
            self._on_config_refused(view.ref, copy_problem(self._configs_problem))
            return
        (namespace, group, data_id), tag = view.ref
        self._pending_requests.pop(self._config_ids.pop(view.ref, 0), None)
        id_ = self._config_ids[view.ref] = self._add_request(_PendingConfig(view.ref))
        self._queue_frame(
            protocol.SubscribeConfig(
                id=id_,
                namespace=namespace,
                group=group,
                data_id=data_id,
                tag=tag,
                md5="" if full else view.md5,
            )
        )

    def _on_config(self, frame: protocol.Config) -> None:
        config = ConfigRef(frame.config_key, frame.tag)
        view = self.configs.get(config)
        if view is None:
            return
        self._pending_requests.pop(self._config_ids.pop(config, 0), None)
        if frame.problem is not None:
            self._on_config_refused(config, problem_from_details(frame.problem))
            return
        old = view.current
        if not view.apply_frame(frame):
            self._request_config(view, full=True)
            return
        new = view.current
        if new is None or (old is not None and old.md5 == new.md5):
            self._queue_event(events.ConfigConfirmed(config))
            return
        (namespace, group, data_id), tag = config
        self._queue_frame(
            protocol.AckConfig(namespace=namespace, group=group, data_id=data_id, tag=tag, md5=new.md5)
        )
        self._queue_event(events.ConfigChanged(config, old, new))

    def _on_config_refused(self, config: ConfigRef, problem: Problem) -> None:
        view = self.configs.get(config)
        if view is not None:
            self._config_ids.pop(config, None)
            view.problem = problem
            view.confirmed = False
            self._queue_event(events.ConfigRefused(config, problem))

    def _on_configs_not_supported(self) -> None:
        """Fail configuration subscriptions until the next connection, because the registry is too old."""
        if self._configs_problem is None:
            self._configs_problem = Problem(
                "not_supported", "this registry version does not support configurations"
            )
        for config, id_ in list(self._config_ids.items()):
            self._pending_requests.pop(id_, None)
            self._on_config_refused(config, self._configs_problem)

    def _on_list_frame(self, frame: protocol.Delta | protocol.Snapshot | protocol.Current) -> None:
        service = frame.service_key
        view = self.views.get(service)
        if view is None:
            if not isinstance(frame, protocol.Snapshot) or not self._matches_any_pattern(service):
                return
            view = self._add_service_view(service)
        self._pending_requests.pop(self._subscribe_ids.pop(service, 0), None)
        self.refused_services.pop(service, None)
        at = 0.0
        settings = (view.protect_threshold, view.balancing)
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
        if self.defer_ack is None or not self.defer_ack(ack):
            self._queue_frame(ack)
        # Report a snapshot even if nothing changed, because callers may be waiting for the first list.
        settings_changed = settings != (view.protect_threshold, view.balancing)
        if change or settings_changed or not isinstance(frame, protocol.Delta):
            self._queue_event(events.ListChanged(service, change, at))


def _pop_answered_refs(latest_ids: dict[EntryRef, int], refs: Iterable[EntryRef], id_: int) -> list[EntryRef]:
    """Remove and return the references whose latest request has the given ID."""
    answered = [ref for ref in refs if latest_ids.get(ref) == id_]
    for ref in answered:
        del latest_ids[ref]
    return answered


def _without_node(entry: Entry) -> Entry:
    return msgspec.structs.replace(entry, kubernetes=entry.kubernetes_namespace) if entry.node else entry


def _is_unnameable(problem: Problem | None) -> bool:
    """Return whether an entry was rejected for its address, which makes its reference invalid too."""
    return problem is not None and problem.field.rpartition(".")[2] in {"ip", "port"}

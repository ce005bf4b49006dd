"""The client's session state machine, which performs no I/O.

:class:`SessionState` stores the desired state of the process: its entries, its subscriptions and, for the
operator, the pods that are terminating or gone. From this, it computes the messages that bring the registry
in sync. It outlives individual connections, so the same logic handles the first connection, a reconnection
and a registry restart.

This module attaches the lease, sends its heartbeats, and routes each message from the registry to the part
that handles it. The parts are the other modules of this package.

After each call to the state or one of its parts, the caller must send the messages from
:meth:`SessionState.take_outgoing_frames` and handle the events from :meth:`SessionState.take_session_events`.
"""

from collections.abc import Callable, Iterable, Mapping

from rollbook import events, protocol, timeouts
from rollbook._session.core.config_watches import ConfigWatches
from rollbook._session.core.outbox import (
    Outbox,
    PendingClosePods,
    PendingConfig,
    PendingDeregister,
    PendingFencePods,
    PendingFollow,
    PendingRegister,
    PendingSubscribe,
    PendingSynced,
)
from rollbook._session.core.ping_timeout import Liveness
from rollbook._session.core.pod_reports import PodReports
from rollbook._session.core.registrations import Registrations
from rollbook._session.core.subscribe_requests import ServiceSubscriptions
from rollbook.errors import Problem, problem_from_details
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import LeaseId, ServiceKey


class SessionState:
    """A lease and the parts of the session that uses it.

    Subscribe through :attr:`subscriptions` and :attr:`config_watches`. Change entries and report pods through
    the methods of this class, because those requests need an attached lease.
    """

    defer_ack: Callable[[protocol.Ack], bool] | None = None
    """Lets the bridge and xDS hold up drains. If it returns true, call ``subscriptions.send_ack`` later."""

    def __init__(self, lease: LeaseId, *, kind: protocol.SessionKind = "session", epoch: int = 0) -> None:
        self.lease = lease
        self.kind: protocol.SessionKind = kind
        self.epoch = epoch
        self.term = 0
        self.boot = ""
        self.heartbeat_interval = timeouts.DEFAULT_HEARTBEAT_INTERVAL
        self.attached = False
        self.attaching = False
        self.lease_problem: Problem | None = None
        """The error with which the registry rejected the lease, if any."""
        self.check_failure = ""
        """Why the application's health check is failing. Heartbeats report it while an entry is down."""
        self.closed_ports: list[int] = []
        """The ports on which nothing listens. ``check_failure`` covers only the other ports."""
        self._last_heartbeat = 0.0
        self._outbox = Outbox()
        self._pods = PodReports(self._outbox)
        self.registrations = Registrations(self._outbox)
        self.subscriptions = ServiceSubscriptions(self._outbox)
        self.config_watches = ConfigWatches(self._outbox)
        self.liveness = Liveness(self._outbox)
        # Shortcuts for the users of `Client.session`. The parts never replace these dictionaries.
        self.entries = self.registrations.entries
        self.is_confirmed = self.registrations.is_confirmed
        self.get_rejection = self.registrations.get_rejection
        self.views = self.subscriptions.views
        self.patterns = self.subscriptions.patterns
        self.refused_services = self.subscriptions.refused_services
        self.configs = self.config_watches.views

    def put_entries(self, entries: Iterable[Entry]) -> None:
        """Register or update entries. Their ``alive`` values override :meth:`set_down_entries`."""
        self.registrations.put(entries)
        self._send_pending_changes()

    def remove_entries(self, refs: Iterable[EntryRef]) -> None:
        self.registrations.remove(refs)
        self._send_pending_changes()

    def set_down_entries(self, down: Iterable[EntryRef], now: float) -> None:
        """Replace the set of unhealthy entries, and send a heartbeat immediately if it has changed."""
        if self.registrations.set_down(down) and self.attached:
            self._send_heartbeat(now)

    def announce_terminating_pods(self, uids: Iterable[str]) -> None:
        """Report that pods are terminating. Only the operator calls this and the next four methods."""
        self._pods.add_terminating(uids)
        self._send_pending_changes()

    def announce_fenced_pods(self, pods: Iterable[protocol.GonePod]) -> None:
        self._pods.add_fenced(pods)
        self._send_pending_changes()

    def announce_pod_health(self, pods: Mapping[str, protocol.PodHealth | None]) -> None:
        self._pods.set_health(pods)
        self._send_pending_changes()

    def forget_gone_pods(self, uids: Iterable[str]) -> None:
        self._pods.forget(uids)

    def mark_synced(self) -> None:
        """Report that all pods have been put, so the registry can remove earlier operators' entries."""
        self._pods.mark_synced()
        self._send_pending_changes()

    def request_barrier(
        self, services: Iterable[ServiceKey], timeout: float, *, pod: str = "", pod_state: str = ""
    ) -> int:
        """Request a barrier, and return the ID of the resulting :class:`rollbook.events.Answered` event."""
        names = [(s.namespace, s.group, s.name) for s in services]
        return self._send_or_fail(
            lambda id_: protocol.Barrier(
                id=id_, services=names, timeout=timeout, pod=pod, pod_state=pod_state
            )
        )

    def request_spellings(self, services: Iterable[ServiceKey]) -> int:
        return self._send_or_fail(lambda id_: protocol.Find(id=id_, services=list(services)))

    def request_release(self) -> int:
        """Release the lease, and return the ID of the resulting :class:`rollbook.events.Answered` event."""
        self.registrations.clear()
        return self._send_or_fail(lambda id_: protocol.Release(id=id_))

    def on_connected(self, now: float) -> None:
        self._outbox.is_connected = True
        self.liveness.on_connected(now)
        if self.entries or self.registrations.to_deregister or self.kind == "operator":
            self._request_attach()
        self.subscriptions.on_connected()
        self.config_watches.on_connected()

    def on_disconnected(self) -> None:
        """Queue in-flight changes for the next connection, and fail in-flight barriers and releases."""
        self.attached = self.attaching = False
        # The next connection may reach a registry that accepts the lease.
        self.lease_problem = None
        unanswered = self._outbox.on_disconnected()
        self.registrations.on_disconnected(unanswered.values())
        self.subscriptions.on_disconnected()
        self.config_watches.on_disconnected()
        for id_, request in unanswered.items():
            match request:
                case None:
                    self._outbox.events.append(
                        events.Answered(id_, None, Problem("registry_unreachable", "the connection was lost"))
                    )
                case PendingClosePods() | PendingFencePods() | PendingSynced():
                    self._pods.on_request_lost(request)

    def on_frame_received(self, frame: protocol.RegistryFrame, now: float) -> None:  # noqa: C901, PLR0912  # one case per frame type
        self.liveness.on_frame_received(now)
        match frame:
            case protocol.Delta() | protocol.Snapshot() | protocol.Current():
                self.subscriptions.on_list_frame(frame, self.defer_ack)
            case protocol.Config():
                self.config_watches.on_config(frame)
            case protocol.Followed():
                self.subscriptions.on_followed(frame)
            case protocol.Vanished():
                self.subscriptions.on_vanished(frame.service_key)
            case protocol.Omitted():
                self.subscriptions.on_omitted(frame)
            case protocol.Attached():
                self._on_attached(frame, now)
            case protocol.Done():
                self._on_request_done(frame)
            case protocol.Refused():
                self._on_request_refused(frame)
            case protocol.LeaseEnded():
                if frame.lease == self.lease and self.attached:
                    self.term = max(self.term, frame.term)
                    self._outbox.events.append(events.Ended(self.term))
                    self.attached = False
                    self._request_attach()
            case protocol.Settled():
                self.subscriptions.on_settled()
            case protocol.Gone():
                self.subscriptions.on_gone(frame)
            case protocol.Goodbye(reason=reason):
                self.liveness.mark_dead(f"the registry closed the session: {reason}")
            case protocol.Pong():
                pass

    def on_tick(self, now: float, running_now: float) -> None:
        """Send any heartbeat or ping that is due, and detect an unresponsive registry.

        Args:
            now: Monotonic time in seconds, used to schedule heartbeats and pings.
            running_now: Time from a :class:`StallAwareClock`, used for the ping timeout. It excludes pauses
                of this process, which would otherwise look like a registry failure.
        """
        if not self._outbox.is_connected:
            return
        if self.attached and now - self._last_heartbeat >= self.heartbeat_interval:
            self._send_heartbeat(now)
        self.liveness.on_tick(now, running_now)

    def take_outgoing_frames(self) -> list[protocol.ClientFrame]:
        taken, self._outbox.frames = self._outbox.frames, []
        return taken

    def take_session_events(self) -> list[events.Event]:
        taken, self._outbox.events = self._outbox.events, []
        return taken

    def _send_or_fail(self, make_frame: Callable[[int], protocol.ClientFrame]) -> int:
        id_ = self._outbox.add_request(None)
        if self._outbox.is_connected:
            self._outbox.frames.append(make_frame(id_))
        else:
            del self._outbox.pending[id_]
            self._outbox.events.append(
                events.Answered(id_, None, Problem("registry_unreachable", "not connected to a registry"))
            )
        return id_

    def _request_attach(self) -> None:
        if not self.attaching:
            self.attaching = True
            self.lease_problem = None
            self._outbox.frames.append(
                protocol.Attach(lease=self.lease, term=self.term, kind=self.kind, epoch=self.epoch)
            )

    def _on_attached(self, frame: protocol.Attached, now: float) -> None:
        self.attaching = False
        self.attached = True
        self.term = frame.term
        self.heartbeat_interval = frame.beat_interval
        self._last_heartbeat = now
        if frame.boot != self.boot:
            if self.boot:
                self._outbox.events.append(events.Rebooted(frame.boot))
            self.boot = frame.boot
            self._pods.on_registry_restarted()
        self._pods.on_attached()
        self.registrations.on_attached()
        self._send_pending_changes()
        self.registrations.repeat_removals()

    def _send_heartbeat(self, now: float) -> None:
        self._last_heartbeat = now
        down = self.registrations.list_down()
        failure, closed_ports = (self.check_failure, self.closed_ports) if down else ("", [])
        heartbeat = protocol.Beat(term=self.term, down=down, failure=failure, closed_ports=closed_ports)
        self._outbox.frames.append(heartbeat)

    def _send_pending_changes(self) -> None:
        """Send the queued changes, or attach the lease if there are changes and it is not attached."""
        if self.attached:
            self.registrations.send_changes()
            self._pods.send_changes()
        elif self._outbox.is_connected and (self.registrations.has_unsent_changes or self._pods.has_pods):
            self._request_attach()

    def _on_request_done(self, frame: protocol.Done) -> None:
        match self._outbox.pending.pop(frame.id, PendingDeregister(())):
            case PendingRegister(refs):
                self.registrations.on_register_done(refs, frame.id)
            case PendingDeregister(refs) if refs:
                self.registrations.on_deregister_done(refs, frame.id)
            case None:
                self._outbox.events.append(events.Answered(frame.id, frame, None))
        if self.registrations.to_deregister or self._pods.synced_due:
            self._send_pending_changes()

    def _on_request_refused(self, frame: protocol.Refused) -> None:
        problem = problem_from_details(frame.problem)
        match self._outbox.pending.pop(frame.id, PendingDeregister(())):
            case PendingRegister(refs):
                self.registrations.on_register_refused(refs, frame.id, problem)
                self._send_pending_changes()
            case PendingDeregister(refs) if refs:
                if problem.code == "lease_ended":
                    # If the lease still exists elsewhere, the removal is repeated when the client attaches.
                    self.registrations.on_deregister_done(refs, frame.id)
                else:
                    self.registrations.on_deregister_refused(refs, frame.id)
                self._send_pending_changes()
            case None:
                self._outbox.events.append(events.Answered(frame.id, None, problem))
            case PendingSubscribe(service):
                self.subscriptions.on_refused(service, problem)
            case PendingFollow(pattern):
                self._outbox.events.append(events.PatternAnswered(pattern, problem))
            case PendingConfig(config):
                self.config_watches.on_refused(config, problem)
            case _ if frame.id == 0:
                # An error without a request ID concerns the lease.
                self.attaching = False
                self.lease_problem = problem
                self._outbox.events.append(events.LeaseRefused(problem))
            case _:
                self._outbox.events.append(events.Answered(frame.id, None, problem))

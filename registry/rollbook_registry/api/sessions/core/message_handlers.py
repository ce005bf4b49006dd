"""Validates, authorizes, and executes the messages of one session.

This module performs no I/O. Responses go through a ``SessionTransport``, which is also the subscriber that
receives instance list updates.

A handler returns steps if its message is too large for one event loop iteration. Until they have finished,
the session's later messages wait in a backlog, so the client sees its messages take effect in order.
"""

import dataclasses
import itertools
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import structlog

from rollbook import patterns, protocol
from rollbook.errors import Problem, bad_value, over_limit
from rollbook.model import Entry, EntryRef, check_entry, check_entry_ref
from rollbook.model.configs import POD_ID_PREFIX
from rollbook.model.identifiers import (
    LeaseId,
    ServiceKey,
    check_group,
    check_id,
    check_ip,
    check_service,
    make_service_key,
)
from rollbook.model.limits import MAX_ENTRIES_PER_FRAME, MAX_HELD_PER_FRAME, MAX_SERVICES_PER_BARRIER
from rollbook.patterns import WILDCARD, Pattern
from rollbook_common.api.failure_reasons import clean_reason
from rollbook_common.program.pausable_computations import Steps, split_into_steps
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.sessions.core.audit_events import audit_refusal
from rollbook_registry.api.sessions.core.config_subscriptions import ConfigServices, SessionConfigs
from rollbook_registry.api.sessions.core.frame_size import (
    MAX_UNCHECKED_FRAME_BYTES,
    check_frame_size,
    read_frame_id,
)
from rollbook_registry.api.sessions.core.request_ordering import ORDERED_FRAMES, HeldRequests
from rollbook_registry.api.sessions.core.transport import SessionTransport, Timer
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.config_access import READ, WRITE
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.discovery.bulk_writes import (
    MAX_ENTRIES_AT_ONCE,
    deregister_in_steps,
    register_in_steps,
)
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import KnownList
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import Lease, LeaseKind, is_client_lease_id
from rollbook_registry.naming.state.pod_instances import summarize_pod_instances

log = structlog.get_logger("rollbook.session")

MAX_BARRIER_TIMEOUT: Final = 60.0
"""The longest barrier timeout that a client can request, in seconds."""

BARRIER_RESPONSE_TIME: Final = 0.5
"""Seconds before its timeout at which a barrier stops waiting for proxies, so that it can still succeed."""
MAX_LEASE_TERM: Final = 2**53
"""Larger integers lose precision in JSON parsers that use double-precision floats."""
_NOTHING_DOWN: Final[frozenset[EntryRef]] = frozenset()


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class _PendingBarrier:
    timer: Timer | None = None
    remove: Callable[[], int] | None = None

    def cancel_barrier(self) -> int:
        """Cancel the barrier, and return the number of acknowledgments that were still missing."""
        # Break the reference cycle between the timer and the barrier.
        timer, self.timer = self.timer, None
        remove, self.remove = self.remove, None
        if timer is not None:
            timer.cancel()
        return remove() if remove is not None else 0


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class RegistrySession:
    """The registry's side of one connection: its identity, its barriers, and its hold on a lease.

    The session does not own the lease, which stays in the catalog after the connection closes so that the
    client can resume it. The session object serves as the lease's ``holder``. Once a newer session has
    attached, delayed registrations on this one are rejected instead of overwriting newer data.

    A rejected message is answered with ``Refused`` and leaves the session open. A registry holds a session
    for every sidecar, so the class uses slots and creates rarely used state on demand.
    """

    _context: ApiContext
    _identity: ClientIdentity
    _codec: protocol.FrameCodec
    _transport: SessionTransport
    _config_services: ConfigServices | None = None
    _access: ServiceAccess | None = None  # given only if service permissions are enforced

    _is_operator: bool = False
    _operator_epoch: int = 0
    _ended_pods_sent: bool = False
    _barriers: set[_PendingBarrier] | None = None  # created lazily to save memory
    _configs: SessionConfigs | None = None  # most sessions use no configurations
    _held: HeldRequests | None = None
    _backlog: deque[bytes | str] | None = None
    _is_ending: bool = False
    lease: LeaseId | None = None
    _registry: Registry = dataclasses.field(init=False)
    _heartbeat_counts: dict[tuple[str, ...], int] = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        if self._access is not None:
            self._transport.can_read = self._access.make_live_filter(self._identity)
        self._transport.hides_secrets = self._context.service_access.make_secret_filter(self._identity)
        self._registry = self._context.registry
        self._heartbeat_counts = self._context.metrics.heartbeats.counts

    @property
    def client_identity(self) -> ClientIdentity:
        return self._identity

    def describe_client(self) -> str:
        """Return the authenticated name, or else the ID of one of the client's instances, if it has any."""
        if self._identity.role is not Role.UNRESTRICTED:
            return self._identity.name
        lease = self._registry.catalog.get_lease(self.lease) if self.lease is not None else None
        entries = lease.entries.values() if lease is not None else ()
        return next((e.entry.instance_id for e in entries if e.entry.instance_id), "")

    def list_registered_services(self) -> set[ServiceKey]:
        """Return the services in the session's lease or, if it is empty, those of the client's pod."""
        catalog = self._registry.catalog
        lease = catalog.get_lease(self.lease) if self.lease is not None else None
        if lease is not None and lease.has_entries:
            return {ref.service_key for ref in lease.entries}
        uid = self._identity.pod_uid or self._transport.description.id.removeprefix(POD_ID_PREFIX)
        groups = [catalog.groups.get(uid), *map(catalog.groups.get, catalog.groups.list_pod_endpoints(uid))]
        return {entry.ref.service_key for group in groups if group is not None for entry in group.entries}

    def can_keep_entries(self) -> bool:
        """Return whether the client's roles still allow all the instances that it has registered."""
        return not self._find_forbidden_entries()

    def deregister_forbidden_entries(self) -> None:
        if forbidden := self._find_forbidden_entries():
            lease = self._own_lease()
            self._registry.apply(lambda c, now: c.registrations.deregister_entries(lease, forbidden, now))

    def _find_forbidden_entries(self) -> list[EntryRef]:
        lease = self._registry.catalog.get_lease(self.lease) if self.lease is not None else None
        if self._access is None or lease is None or lease.holder is not self:
            return []
        return [r for r in lease.entries if not self._access.can_access(self._identity, r.service_key, WRITE)]

    @property
    def has_subscriptions(self) -> bool:
        return bool(self._transport.subscriptions or self._transport.patterns)

    @property
    def has_requested_barrier(self) -> bool:
        """Whether the client is draining or has drained on this connection."""
        return self._barriers is not None

    def list_config_listeners(self) -> list[ConfigListener]:
        return self._configs.list_listeners() if self._configs is not None else []

    def end_session(self) -> None:
        """Clean up the session. The lease remains until it expires, so that the client can resume it."""
        if self._backlog is not None:
            # Finish the messages that have arrived, so that none of them is applied only in part.
            self._is_ending = True
            return
        for barrier in self._barriers or ():
            barrier.cancel_barrier()
        self._barriers = self._held = None
        self._registry.subscriptions.remove_subscriber(self._transport)
        if self._configs is not None:
            self._configs.end_session()
            self._configs = None
        if self._is_operator and self._config_services is not None:
            self._config_services.pod_health.remove_reporter(self._transport)
        lease = self.lease
        if lease is not None:
            self._registry.apply(lambda c, now: c.registrations.detach_lease(lease, self, now))
        # Break the reference cycle between the session and its transport.
        del self._transport

    @property
    def can_read_more(self) -> bool:
        return self._backlog is None and (self._held is None or not self._held.is_full)

    def hold_requests(self) -> None:
        """Make further subscription requests wait, because the current one takes several steps."""
        if self._held is None:
            self._held = HeldRequests()
        self._held.is_blocked = True

    def handle_held_requests(self) -> bool:
        """Handle a batch of the waiting requests, and return whether another batch is ready."""
        held = self._held
        if held is None:
            return False
        held.is_blocked = False
        for frame in held.take_frames():
            try:
                self._handle_request(frame)
            except Problem as problem:
                self._refuse_frame(frame, problem)
        if not held and not held.is_blocked:
            self._held = None
        return bool(held) and not held.is_blocked

    def handle_message(self, data: bytes | str) -> None:
        """Handle one message, validating it before it is applied. Any error is sent to the client."""
        if self._backlog is not None:
            self._backlog.append(data)
            self._transport.pause_reading()
            return
        steps = (
            self._start_message(data) if len(data) <= MAX_UNCHECKED_FRAME_BYTES else self._check_message(data)
        )
        if steps is not None:
            self._backlog = deque()
            self._transport.run_steps(self._finish_messages(steps, self._backlog))

    def _start_message(self, data: bytes | str) -> Steps[None] | None:
        frame = None
        try:
            frame = self._codec.decode_client_frame(data)
            if self._held is None or not isinstance(frame, ORDERED_FRAMES):
                steps = self._handle_request(frame)
                return None if steps is None else self._refuse_on_error(frame, steps)
            self._held.add_frame(frame, len(data))
            if self._held.is_full:
                self._transport.pause_reading()
        except Problem as problem:
            self._refuse_frame(frame, problem)
        return None

    def _check_message(self, data: bytes | str) -> Steps[None]:
        """Handle a message of any size, counting its values first if it is large."""
        if len(data) > MAX_UNCHECKED_FRAME_BYTES:
            try:
                yield from check_frame_size(data, is_binary=self._codec.is_binary)
            except Problem as problem:
                self._refuse(read_frame_id(data, is_binary=self._codec.is_binary), problem)
                return
        yield from self._start_message(data) or ()

    def _finish_messages(self, steps: Steps[None], backlog: deque[bytes | str]) -> Steps[None]:
        try:
            yield from steps
            while backlog:
                yield
                yield from self._check_message(backlog.popleft())
        finally:
            self._backlog = None
            if self._is_ending:
                self.end_session()

    def _refuse_on_error(self, frame: protocol.ClientFrame, steps: Steps[None]) -> Steps[None]:
        try:
            yield from steps
        except Problem as problem:
            self._refuse_frame(frame, problem)

    def _refuse_frame(self, frame: protocol.ClientFrame | None, problem: Problem) -> None:
        audit_refusal(frame, problem, identity=self._identity, address=self._transport.client_ip)
        self._refuse(getattr(frame, "id", 0), problem)

    def _refuse(self, frame_id: int, problem: Problem) -> None:
        self._context.metrics.count_refusal(problem.code)
        self._transport.record_rejection(problem)
        self._transport.send_response(protocol.Refused(id=frame_id, problem=problem.details()))

    def _handle_request(self, frame: protocol.ClientFrame) -> Steps[None] | None:  # noqa: C901, PLR0912  # one case for each message
        match frame:
            case protocol.Beat():
                if frame.entries:
                    return self._handle_heartbeat_with_entries(frame)
                self._handle_heartbeat(frame)
            case protocol.Ack():
                self._handle_ack(frame)
            case protocol.AckConfig() if self._configs is not None:
                self._configs.handle_ack(frame)
            case protocol.Ping():
                self._transport.send_response(protocol.Pong(n=frame.n))
            case protocol.Subscribe():
                self._handle_subscribe(frame)
            case protocol.Follow():
                self._handle_subscribe_pattern(frame)
            case protocol.Unfollow():
                self._registry.subscriptions.unsubscribe_pattern(self._transport, _frame_pattern(frame))
            case protocol.Unsubscribe():
                self._registry.subscriptions.unsubscribe_service(self._transport, _frame_service_key(frame))
            case (
                protocol.SubscribeConfig()
                | protocol.UnsubscribeConfig()
                | protocol.AckConfig()
                | protocol.ConfigStatus()
            ):
                self._handle_config_frame(frame)
            case protocol.Attach():
                self._handle_attach(frame)
            case protocol.Register():
                if len(frame.entries) > MAX_ENTRIES_AT_ONCE:
                    return self._handle_large_register(frame)
                self._handle_register(frame)
            case protocol.Deregister():
                if len(frame.entries) > MAX_ENTRIES_AT_ONCE:
                    return self._handle_large_deregister(frame)
                self._handle_deregister(frame)
            case protocol.Release():
                return self._handle_release(frame)
            case protocol.Barrier():
                self._handle_barrier(frame)
            case protocol.Find():
                return self._handle_find(frame)
            case protocol.Close():
                self._require_operator("mark pods as terminating")
                uids = [check_id(uid, f"uids[{n}]") for n, uid in enumerate(frame.uids)]
                self._apply_and_confirm(
                    frame.id, lambda c, now: c.pod_removal.mark_pods_terminating(uids, now)
                )
            case protocol.Fence():
                self._require_operator("fence pods")
                pods = [_check_gone_pod(pod, f"pods[{n}].") for n, pod in enumerate(frame.pods)]
                self._apply_and_confirm(frame.id, lambda c, now: c.pod_removal.fence_pods(pods, now))
                self._context.metrics.fenced.inc(len(pods))
            case protocol.PodStatus():
                self._handle_pod_status(frame)
            case protocol.Synced():
                lease = self._require_operator("mark the pod list as synced")
                self._apply_and_confirm(
                    frame.id, lambda c, now: c.registrations.complete_operator_sync(lease, now)
                )
        return None

    def _handle_find(self, frame: protocol.Find) -> Steps[None]:
        _check_item_count(frame.services, "services", protocol.MAX_FOUND_SERVICES)
        is_complete = self._registry.subscriptions.initial_sync_complete
        services, found, parents = self._registry.catalog.services, [], []
        while services.index_spellings(1000):
            yield
        names = frame.services
        if len(names) == 1 and names[0][0] == WILDCARD:
            _, group, service = names[0]
            names = [(namespace, group, service) for namespace in sorted(services.namespaces())]
        for name in names:
            if readable := [s for s in services.find_ignoring_case(*name) if self._transport.can_read(s.key)]:
                # Return at most two spellings that have instances, which is enough for the client to detect
                # that the name is ambiguous.
                in_use = [service.key for service in readable if service.instances]
                found += sorted(in_use)[-2:] or [readable[0].key]
                yield
            elif children := services.find_children(*name):
                # Check only a sample, because a large group may contain no service that the client can read.
                if any(map(self._transport.can_read, itertools.islice(children, 1000))):
                    parents.append(name)
                yield
        done = protocol.Done(id=frame.id, services=tuple(found), parents=tuple(parents), complete=is_complete)
        self._transport.send_response(done)

    def _handle_pod_status(self, frame: protocol.PodStatus) -> None:
        self._require_operator("report the health of pods")
        for n, pod in enumerate(frame.pods):
            check_id(pod.uid, f"pods[{n}].uid")
        if self._config_services is not None:
            self._config_services.pod_health.update(self._transport, frame.pods, frame.gone)

    def _apply_and_confirm(self, frame_id: int, command: Callable[[Catalog, float], object]) -> None:
        self._registry.apply(command)
        self._transport.send_response(protocol.Done(id=frame_id))

    def _handle_ack(self, frame: protocol.Ack) -> None:
        key = ServiceKey(frame.namespace, frame.group, frame.service)
        # Subscribed keys were validated earlier, so only unknown keys need validation.
        if key not in self._transport.subscriptions:
            key = _frame_service_key(frame)
        self._registry.subscriptions.acknowledge_revision(self._transport, key, frame.revision)

    def _handle_config_frame(self, frame: protocol.ConfigFrame | protocol.ConfigStatus) -> None:
        if self._configs is None:
            if self._config_services is None:
                raise Problem("not_supported", "this registry does not support configurations")
            self._configs = SessionConfigs(self._config_services, self._identity, self._transport)
        match frame:
            case protocol.SubscribeConfig():
                self._configs.handle_subscribe(frame)
            case protocol.ConfigStatus():
                self._configs.handle_status(frame)
            case protocol.UnsubscribeConfig():
                self._configs.handle_unsubscribe(frame)
            case protocol.AckConfig():
                self._configs.handle_ack(frame)

    def resume_configs(self) -> None:
        """Send the configuration changes that were held back while the client was not reading."""
        if self._configs is not None:
            self._configs.send_delayed()

    def _attached_lease(self) -> LeaseId:
        if self.lease is None:
            raise Problem(
                "bad_frame",
                "the session has no lease; send an attach message first",
                field="type",
                accepted="an attach message",
            )
        return self.lease

    def _own_lease(self) -> LeaseId:
        """Return the session's lease, unless a newer session has taken it over.

        After a client reconnects, delayed messages can still arrive on its old session and must be rejected.
        """
        id_ = self._attached_lease()
        lease = self._registry.catalog.get_lease(id_)
        if lease is not None and lease.holder is not self:
            raise Problem("lease_ended", f"lease {id_} was taken over by another session")
        return id_

    def _require_operator(self, action: str) -> LeaseId:
        permissions.check_is_operator(self._identity, action)
        lease = self._attached_lease()
        if not self._is_operator:
            raise Problem(
                "forbidden",
                f"the session must attach with kind 'operator' to {action}",
                field="kind",
                accepted="operator",
            )
        self._registry.catalog.operators.check_operator_epoch(self._operator_epoch)
        return lease

    def _handle_attach(self, frame: protocol.Attach) -> None:
        permissions.check_can_write(self._identity)
        operator = frame.kind == "operator"
        if operator:
            permissions.check_is_operator(self._identity, "attach as an operator")
        lease = LeaseId(check_id(frame.lease, "lease"))
        for field, number in (("term", frame.term), ("epoch", frame.epoch)):
            if not 0 <= number <= MAX_LEASE_TERM:
                raise bad_value(field, number, f"an integer between 0 and {MAX_LEASE_TERM}")
        if self.lease not in {None, lease}:
            raise bad_value("lease", lease, f"{self.lease}, because a session cannot switch leases")
        known = self._registry.catalog.get_lease(lease)
        if not is_client_lease_id(lease):
            raise bad_value("lease", lease, "a randomly generated ID (this ID is reserved for the registry)")
        if known is not None and known.owner:
            permissions.check_can_act_for_owner(self._identity, known.owner)
        if self._identity.role is Role.POD:
            # Reject a terminating or fenced pod now, rather than at its first registration.
            self._registry.catalog.pods.check_pod_not_ended(self._identity.pod_uid, self._registry.now())
        attachment = self._registry.apply(
            lambda c, now: c.registrations.attach_lease(
                lease,
                kind=LeaseKind.OPERATOR if operator else LeaseKind.SESSION,
                term=frame.term,
                holder=self,
                now=now,
                epoch=frame.epoch,
            )
        )
        self.lease = lease
        self._is_operator = self._transport.feeds_proxies = operator
        self._operator_epoch = frame.epoch
        settings = self._registry.settings
        self._transport.send_response(
            protocol.Attached(
                boot=self._registry.boot,
                term=attachment.term,
                resumed=attachment.resumed,
                settled=self._registry.subscriptions.initial_sync_complete,
                beat_interval=settings.heartbeat_interval,
                unhealthy_after=settings.unhealthy_after,
                remove_after=settings.remove_after,
                accepts_closed_ports=True,
            )
        )

    def _handle_register(self, frame: protocol.Register) -> None:
        lease = self._own_lease()
        try:
            entries = self._check_frame_entries(frame.entries)
        except Problem:
            self._deregister_forbidden(lease, frame.entries)
            raise
        known = self._registry.catalog.get_lease(lease)
        if known is not None:
            self._check_max_entries(known, entries)
        term = self._registry.apply(lambda c, now: c.registrations.register_entries(lease, entries, now))
        self._transport.send_response(protocol.Done(id=frame.id, term=term))

    def _handle_large_register(self, frame: protocol.Register) -> Steps[None]:
        lease = self._own_lease()
        _check_item_count(frame.entries)
        try:
            entries = yield from self._check_entries_in_steps(frame.entries)
        except Problem:
            self._deregister_forbidden(self._own_lease(), frame.entries)
            raise
        known = self._registry.catalog.get_lease(lease)
        if known is not None:
            self._check_max_entries(known, entries)
        term = yield from register_in_steps(self._registry, lease, entries, check_holder=self._own_lease)
        self._transport.send_response(protocol.Done(id=frame.id, term=term))

    def _deregister_forbidden(self, lease: LeaseId, entries: list[Entry]) -> None:
        """Remove entries that were allowed when they were registered, but no longer are."""
        known = self._registry.catalog.get_lease(lease)
        registered = known.entries if known is not None else {}
        forbidden = [
            entry.ref
            for entry in entries
            if entry.ref in registered
            and (
                permissions.violates_namespace_rules(
                    self._identity,
                    entry,
                    operator=self._is_operator,
                    namespace_rules=self._context.settings.namespace_rules,
                )
                or (
                    self._access is not None
                    and not self._access.can_access(self._identity, entry.service_key, WRITE)
                )
            )
        ]
        if forbidden:
            self._registry.apply(lambda c, now: c.registrations.deregister_entries(lease, forbidden, now))

    def _check_max_entries(self, lease: Lease, entries: list[Entry]) -> None:
        limit = self._context.settings.max_entries
        # Check the cheap upper bound first, to avoid building the set in the common case.
        if (
            len(lease.entries) + len(entries) > limit
            and len({*lease.entries, *(e.ref for e in entries)}) > limit
        ):
            raise over_limit(f"a session can register at most {limit} instances", "--max-entries", limit)

    def _handle_deregister(self, frame: protocol.Deregister) -> None:
        lease = self._own_lease()
        refs = [check_entry_ref(ref, f"entries[{n}].") for n, ref in enumerate(frame.entries)]
        self._apply_and_confirm(frame.id, lambda c, now: c.registrations.deregister_entries(lease, refs, now))

    def _handle_large_deregister(self, frame: protocol.Deregister) -> Steps[None]:
        lease = self._own_lease()
        _check_item_count(frame.entries)
        refs = []
        for n, ref in enumerate(frame.entries):
            refs.append(check_entry_ref(ref, f"entries[{n}]."))
            yield
        yield from deregister_in_steps(self._registry, lease, refs, check_holder=self._own_lease)
        self._transport.send_response(protocol.Done(id=frame.id))

    def _handle_release(self, frame: protocol.Release) -> Steps[None]:
        lease = self._own_lease()
        known = self._registry.catalog.get_lease(lease)
        # Deferred registrations from heartbeats can add entries between the steps.
        while known is not None and known.holder is self and len(known.entries) > MAX_ENTRIES_AT_ONCE:
            yield from deregister_in_steps(
                self._registry, lease, list(known.entries), EventReason.RELEASED, check_holder=self._own_lease
            )
            yield
            known = self._registry.catalog.get_lease(self._own_lease())
        self._apply_and_confirm(frame.id, lambda c, now: c.registrations.release_lease(lease, now))

    def _handle_heartbeat_with_entries(self, frame: protocol.Beat) -> Steps[None]:
        self._attached_lease()
        _check_item_count(frame.entries)
        self._handle_heartbeat(frame, (yield from self._check_entries_in_steps(frame.entries)))

    def _handle_heartbeat(self, frame: protocol.Beat, entries: list[Entry] | None = None) -> None:
        lease = self._attached_lease()
        down, failure = _NOTHING_DOWN, ""
        if frame.down:
            failure = clean_reason(frame.failure)
            _check_item_count(frame.down)
            _check_item_count(frame.closed_ports, "closed_ports")
            down = frozenset(check_entry_ref(ref, f"down[{n}].") for n, ref in enumerate(frame.down))
        try:
            self._registry.apply(
                lambda c, now: c.registrations.renew_lease(
                    lease,
                    term=frame.term,
                    down=down,
                    now=now,
                    failure=failure,
                    closed_ports=frame.closed_ports,
                )
            )
        except Problem as problem:
            if problem.code == "lease_ended":
                self._heartbeat_counts["session", "ended"] += 1
                known = self._registry.catalog.get_lease(lease)
                term = known.term if known else self._registry.catalog.ended_leases.ended_term(lease) or 0
                self._transport.send_response(protocol.LeaseEnded(lease=lease, term=term))
                return
            self._heartbeat_counts["session", "refused"] += 1
            raise
        self._heartbeat_counts["session", "heard"] += 1
        if entries:
            self._register_missing(lease, entries)

    def _register_missing(self, lease: LeaseId, entries: list[Entry]) -> None:
        """Register any entries in a heartbeat that are missing from the lease, as a deferred command."""
        known = self._registry.catalog.get_lease(lease)
        missing = [e for e in entries if known is not None and e.ref not in known.entries]
        if known is not None and missing:
            self._check_max_entries(known, missing)
            for part in split_into_steps(missing):
                self._defer_registration(lease, part)

    def _defer_registration(self, lease: LeaseId, entries: Sequence[Entry]) -> None:
        self._registry.defer_command(
            lambda c, now: c.registrations.register_entries(lease, entries, now), entries=len(entries)
        )

    def _check_entries_in_steps(self, entries: list[Entry]) -> Steps[list[Entry]]:
        checked: list[Entry] = []
        for part in split_into_steps(entries):
            if checked:
                yield
            checked += self._check_frame_entries(part, first=len(checked))
        return checked

    def _check_frame_entries(self, entries: Sequence[Entry], *, first: int = 0) -> list[Entry]:
        checked = [check_entry(e, f"entries[{n}].") for n, e in enumerate(entries, first)]
        for n, entry in enumerate(checked, first):
            if not entry.ephemeral:
                raise bad_value(
                    f"entries[{n}].ephemeral",
                    entry.ephemeral,
                    "true in a session (use POST .../instances to create a persistent instance)",
                )
        permissions.check_can_register_entries(
            self._identity,
            checked,
            operator=self._is_operator,
            namespace_rules=self._context.settings.namespace_rules,
        )
        if self._access is not None:
            for entry in checked:
                self._access.check_access(self._identity, entry.service_key, WRITE)
        return checked

    def _handle_subscribe(self, frame: protocol.Subscribe) -> None:
        key = _frame_service_key(frame)
        subscriptions = self._registry.subscriptions
        if self._access is not None and frame.named and not self._transport.can_read(key):
            subscriptions.remember_denied(self._transport, key)
            self._access.check_access(self._identity, key, READ)
        subscribe = subscriptions.subscribe_service if frame.named else subscriptions.renew_pattern_match
        subscribe(self._transport, key, revision=frame.revision, digest=frame.digest)
        self._send_ended_pods()
        self._send_unchanged_lists([key])

    def _handle_subscribe_pattern(self, frame: protocol.Follow) -> None:
        pattern = _frame_pattern(frame)
        known_lists = {}
        _check_item_count(frame.held, "held", MAX_HELD_PER_FRAME)
        for n, known in enumerate(frame.held):
            key = ServiceKey(
                pattern.namespace,
                check_group(known.group, f"held[{n}].group"),
                check_service(known.service, f"held[{n}].service"),
            )
            if not pattern.matches(key):
                raise bad_value(f"held[{n}]", str(key), f"a service that matches {pattern}")
            known_lists[key] = KnownList(known.revision, known.digest)
        self._transport.check_room_for_pattern(pattern)
        self._registry.subscriptions.run_request(
            self._transport, self._subscribe_pattern(frame.id, pattern, known_lists)
        )

    def _subscribe_pattern(
        self, frame_id: int, pattern: Pattern, known_lists: dict[ServiceKey, KnownList]
    ) -> Steps[None]:
        subscriptions = self._registry.subscriptions
        matching = yield from subscriptions.find_matching_services(pattern)
        postponed: list[ServiceKey] = []
        found, problem = subscriptions.subscribe_pattern(
            self._transport, pattern, known_lists, matching, postponed
        )
        if problem is not None:
            self._transport.record_rejection(problem)
        self._send_ended_pods()
        self._transport.send_response(
            protocol.Followed(
                id=frame_id,
                services=[(key.group, key.name) for key in found],
                problem=problem.details() if problem else None,
            )
        )
        self._send_unchanged_lists(known_lists)
        yield from subscriptions.start_postponed(self._transport, postponed)

    def _send_ended_pods(self) -> None:
        """Report the pods that ended during initial sync, once per session.

        Subscribers keep instances that are merely missing from an unsettled list, so they must be told
        explicitly.
        """
        if not self._ended_pods_sent and self._registry.initial_sync.recently_ended_pods:
            self._ended_pods_sent = True
            self._transport.send_response(
                protocol.Gone(owners=list(self._registry.initial_sync.recently_ended_pods))
            )

    def _send_unchanged_lists(self, keys: Iterable[ServiceKey]) -> None:
        for key in keys:
            current = self._registry.subscriptions.unchanged_list_frame(key, self._transport)
            if current is not None:
                self._transport.send_response(current)

    def _handle_barrier(self, frame: protocol.Barrier) -> None:
        permissions.check_can_write(self._identity)
        if not 0 <= frame.timeout <= MAX_BARRIER_TIMEOUT:
            raise bad_value(
                "timeout", frame.timeout, f"a number of seconds between 0 and {MAX_BARRIER_TIMEOUT:g}"
            )
        if len(frame.services) > MAX_SERVICES_PER_BARRIER:
            raise Problem(
                "too_large",
                f"too many services in a barrier: got {len(frame.services)}, "
                f"but the limit is {MAX_SERVICES_PER_BARRIER}",
                field="services",
                accepted=f"a list of at most {MAX_SERVICES_PER_BARRIER} services",
            )
        limit = self._context.settings.max_barriers
        barriers = self._barriers = self._barriers or set()
        if len(barriers) >= limit:
            raise over_limit(f"a session can have at most {limit} pending barriers", "--max-barriers", limit)
        keys = {
            make_service_key(name, namespace=namespace, group=group)
            for namespace, group, name in frame.services
        }
        if frame.pod:
            permissions.check_can_act_for_owner(self._identity, check_id(frame.pod, "pod"))
            state, services = summarize_pod_instances(self._registry.catalog.groups, frame.pod)
            if state != frame.pod_state:
                self._transport.send_response(
                    protocol.Done(id=frame.id, complete=False, pod_state=state.value)
                )
                return
            keys |= services
        if pod := self._find_own_pod():
            # A sidecar does not know about the services that were added to its pod after it started.
            keys |= self._registry.catalog.groups.find_pod_services(pod)
        barrier = _PendingBarrier()
        barriers.add(barrier)
        barrier.timer = self._transport.call_later(
            frame.timeout, lambda: self._complete_barrier(barrier, frame.id, keys)
        )
        remove = self._registry.add_barrier(
            keys,
            lambda: self._complete_barrier(barrier, frame.id, keys),
            max_proxy_delay=frame.timeout - BARRIER_RESPONSE_TIME,
            pod=self._identity.pod_uid,
        )
        if barrier in barriers:
            barrier.remove = remove

    def _find_own_pod(self) -> str:
        """Return the UID of the client's pod. Without authentication, only the lease reveals it."""
        lease = self._registry.catalog.get_lease(self.lease) if self.lease is not None else None
        return self._identity.pod_uid or (lease.owner if lease is not None else "")

    def _complete_barrier(self, barrier: _PendingBarrier, id_: int, keys: set[ServiceKey]) -> None:
        if not self._barriers or barrier not in self._barriers:
            return
        self._barriers.discard(barrier)
        behind = barrier.cancel_barrier()
        if behind:
            log.info("barrier_incomplete", behind=behind, services=[str(k) for k in sorted(keys)][:10])
        self._transport.send_response(protocol.Done(id=id_, complete=not behind))


def _frame_service_key(frame: protocol.ServiceFrame) -> ServiceKey:
    return make_service_key(frame.service, namespace=frame.namespace, group=frame.group)


def _check_gone_pod(pod: protocol.GonePod, field: str) -> protocol.GonePod:
    uid = check_id(pod.uid, f"{field}uid")
    return protocol.GonePod(uid=uid, ips=[check_ip(ip, f"{field}ips[{n}]") for n, ip in enumerate(pod.ips)])


def _check_item_count(
    items: Collection[object],
    field: str = "entries",
    limit: int = MAX_ENTRIES_PER_FRAME,
) -> None:
    if len(items) > limit:
        raise Problem(
            "too_large",
            f"too many items in field '{field}': got {len(items)}, but the limit is {limit} per frame",
            field=field,
            accepted=f"a list of at most {limit} items",
        )


def _frame_pattern(frame: protocol.PatternFrame) -> Pattern:
    return patterns.make_pattern(frame.pattern, namespace=frame.namespace, group=frame.group)

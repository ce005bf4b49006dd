"""Commands with which publishers attach to a lease, register and deregister entries, and send heartbeats.

The commands that only plain HTTP clients use are in ``http_instances.py``.
"""

import contextlib
import dataclasses
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple, cast

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.commands.operator_leases import OperatorCommands
from rollbook_registry.naming.commands.superseded_entries import SupersededEntries
from rollbook_registry.naming.model.events import Event, EventReason, LeaseChanged
from rollbook_registry.naming.model.fencing import EndedPods
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import NO_REFS, Lease, LeaseEntry, LeaseKind, Registration
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.quotas import Demand, QuotaChecks
from rollbook_registry.naming.state.ended_leases import EndedLeases
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable
from rollbook_registry.naming.state.pending_writes import PendingWrites


class AttachedLease(NamedTuple):
    term: int
    resumed: bool


@contextlib.contextmanager
def _changing_many_entries(lease: Lease) -> Iterator[None]:
    """Temporarily make ``lease.down`` mutable, to avoid copying the set for each unhealthy entry."""
    lease.down = cast("frozenset[EntryRef]", set(lease.down))
    try:
        yield
    finally:
        lease.down = frozenset(lease.down) or NO_REFS


def _lease_ended_problem(id_: LeaseId) -> Problem:
    return Problem("lease_ended", f"lease {id_} has ended; attach to it again and re-register its instances")


@dataclasses.dataclass(eq=False, repr=False)
class RegistrationCommands:
    """Decides whether a publisher can change a lease, and then applies the change.

    A session's lease outlives its connection, so a client that reconnects in time keeps its instances and
    subscribers see no change. Attaching starts a new term and replaces the ``holder``. After that, the old
    connection can neither renew the lease nor detach it.

    If an entry expires or another client removes it, heartbeats fail with ``lease_ended`` until the publisher
    attaches again. Heartbeats usually carry no entries, so the publisher could not otherwise learn that it
    must register again.
    """

    _timings: ExpiryTimings
    _events: list[Event]
    _groups: EntryGroups
    _pods: EndedPods
    _ended_leases: EndedLeases
    _pending_writes: PendingWrites
    _entries: EntryTable
    _leases: LeaseTable
    _quotas: QuotaChecks
    _superseded: SupersededEntries
    _operators: OperatorCommands

    def attach_lease(
        self, id_: LeaseId, *, kind: LeaseKind, term: int, holder: object, now: float, epoch: int = 0
    ) -> AttachedLease:
        """Attach a session to its lease and start a new term, taking over from another replica if needed."""
        if kind is LeaseKind.OPERATOR:
            self._operators.check_operator_cluster(id_)
            self._operators.check_operator_epoch(epoch)
        lease = self._leases.acquire_lease(id_, kind=kind, term=term, epoch=epoch, now=now)
        if kind is LeaseKind.OPERATOR:
            self._operators.epoch = epoch
        resumed = lease.has_entries and not lease.has_lost_entries
        lease.has_lost_entries = False
        lease.holder = holder
        if lease.orphan:
            # Resume expiry on an attach but not on a heartbeat, because a heartbeat may have been sent before
            # the client was redirected.
            self._leases.resume_lease_expiry(lease, now)
        if lease.epoch != epoch:
            # A sync completed under the previous epoch does not carry over to the new one.
            lease.epoch, lease.synced = epoch, False
        self._leases.record_lease_heartbeat(lease, now)
        self._events.append(LeaseChanged(id_, lease.term, EventReason.ATTACHED))
        self._leases.commit_command(now)
        return AttachedLease(lease.term, resumed)

    def detach_lease(self, id_: LeaseId, holder: object, now: float, *, redirected: bool = False) -> None:
        """Detach a closed connection from its lease, which remains until it is resumed or expires.

        Only the current holder can detach the lease, because the client may have reconnected already.
        ``redirected`` means that the registry asked the client to leave. In that case, a connection-bound
        lease receives the same grace period as after a restart.
        """
        lease = self._leases.by_id.get(id_)
        if lease is None or lease.holder is not holder:
            return
        lease.holder = None
        if redirected and lease.kind is LeaseKind.CONNECTION:
            # A partition may have started a grace period already. Restart it instead of adding a second one.
            lease.last_heartbeat = min(lease.last_heartbeat, now) + self._timings.reconnection_grace
        self._pending_writes.schedule_write(lease)
        self._events.append(LeaseChanged(id_, lease.term, EventReason.DETACHED))
        # Each gRPC connection has its own lease, so the client may already have registered the same instances
        # over a new connection.
        superseded = lease.kind is LeaseKind.CONNECTION and self._superseded.remove_outdated_entries(
            lease, now
        )
        if not lease.has_entries:
            self._leases.remove_lease(
                lease, EventReason.SUPERSEDED if superseded else EventReason.DETACHED, now
            )
        self._leases.commit_command(now)

    def renew_waiting_leases(self, uid: str, now: float) -> None:
        """Renew an application's leases, because its heartbeats cannot arrive while its sidecar is down."""
        groups = filter(None, map(self._groups.get, self._groups.list_pod_endpoints(uid)))
        for id_ in {lease_entry.lease for group in groups for lease_entry in group.entries}:
            lease = self._leases.by_id[id_]
            if self._is_waiting(lease):
                self._leases.record_lease_heartbeat(lease, now)
                if lease.kind is LeaseKind.CONNECTION:
                    lease.last_heartbeat += self._timings.reconnection_grace
        self._leases.commit_command(now)

    def _is_waiting(self, lease: Lease) -> bool:
        return lease.kind.is_nacos_or_http and lease.origin == self._leases.ordinal and lease.holder is None

    def release_lease(self, id_: LeaseId, now: float, reason: EventReason = EventReason.RELEASED) -> None:
        lease = self._leases.by_id.get(id_)
        if lease is not None and lease.origin == self._leases.ordinal:
            self._leases.end_lease(lease, reason, now)
            self._leases.commit_command(now)

    def renew_lease(
        self,
        id_: LeaseId,
        *,
        term: int,
        down: frozenset[EntryRef],
        now: float,
        failure: str = "",
        closed_ports: Collection[int] = (),
    ) -> None:
        """Record a heartbeat for all entries of a lease, marking those in ``down`` as failing.

        Raises:
            Problem: 409 ``lease_ended`` if the publisher must register again, or 410 for a terminating or
                fenced pod.
        """
        lease = self._leases.by_id.get(id_)
        known_lease = lease or self._ended_leases.find_ended_lease(id_)
        if known_lease is not None and known_lease.owner:
            self._pods.check_pod_not_ended(known_lease.owner, now)
        if lease is None or term < lease.term or lease.origin != self._leases.ordinal:
            raise _lease_ended_problem(id_)
        self._leases.record_lease_heartbeat(lease, now)
        if down != lease.down:
            for ref in down ^ lease.down:
                lease_entry = lease.find_entry(ref)
                if lease_entry is not None:
                    self._entries.set_entry_down(lease, lease_entry, down=ref in down)
            lease.down = down or NO_REFS
        if down:
            self._entries.record_failures(lease, failure, frozenset(closed_ports), now)
        self._leases.commit_command(now)
        # Raise only after renewing the remaining entries, because a draining client may send a barrier next.
        if lease.has_lost_entries:
            raise _lease_ended_problem(id_)

    def register_entries(
        self,
        id_: LeaseId,
        entries: Iterable[Entry],
        now: float,
        *,
        replaced: Collection[Entry] = (),
        registrant: str = "",
        reported_ip: str | None = None,
    ) -> int:
        """Register or update instances under an attached lease, and return the lease's term.

        The entries in ``replaced`` are removed, unless they are among the new ones.

        Raises:
            Problem: 409 ``lease_ended`` or ``epoch_superseded``, 410 for a terminating or fenced pod, or 429
                ``limit_reached``. The catalog is unchanged in each case.
        """
        lease = self._writable_lease(id_, now)
        entries = list(entries)
        # A gRPC client deregisters by replacing its entries with an empty list, which needs no checks.
        if entries:
            self._check_new_entries(id_, entries, now, limited=lease.kind.expires)
        registered = [
            self._entries.register_entry(lease, entry, now, registrant, reported_ip) for entry in entries
        ]
        if replaced:
            kept = set(registered)
            for entry in replaced:
                lease_entry = lease.find_entry(entry.ref)
                if lease_entry is not None and lease_entry not in kept:
                    self._entries.remove_lease_entry(
                        lease, lease_entry, EventReason.DEREGISTERED, now, quietly=True
                    )
        return self._finish_registration(lease, registered, now)

    def check_bulk_registration(
        self, id_: LeaseId, entries: Collection[Entry], demand: Demand, now: float
    ) -> None:
        """Validate a registration as :meth:`register_entries` does, using a precomputed quota demand."""
        self._writable_lease(id_, now)
        self._check_new_entries(id_, entries, now, limited=False)
        self._quotas.check_demand(demand)

    def register_accepted_entries(
        self,
        id_: LeaseId,
        entries: Iterable[Entry],
        now: float,
        registrant: str = "",
        reported_ip: str | None = None,
    ) -> int:
        """Register some of the entries that :meth:`check_bulk_registration` has accepted.

        Pods that have ended since then are skipped, because their entries would have been removed by now.
        """
        lease = self._writable_lease(id_, now)
        registered = []
        with _changing_many_entries(lease):
            for entry in entries:
                try:
                    self._check_new_entries(id_, (entry,), now, limited=False)
                except Problem:
                    continue
                registered.append(self._entries.register_entry(lease, entry, now, registrant, reported_ip))
        return self._finish_registration(lease, registered, now)

    def complete_operator_sync(self, id_: LeaseId, now: float) -> None:
        """Record that an operator has sent its complete state, and remove its predecessors' entries."""
        lease = self._writable_lease(id_, now)
        lease.synced = True
        self._pending_writes.schedule_write(lease)
        self._operators.remove_older_operators(lease, now)
        self._leases.commit_command(now)

    def deregister_entries(
        self,
        id_: LeaseId,
        refs: Iterable[EntryRef],
        now: float,
        reason: EventReason = EventReason.DEREGISTERED,
    ) -> None:
        lease = self._leases.by_id.get(id_)
        if lease is None or not self._may_write_lease(lease):
            return
        found = [
            lease_entry for ref in dict.fromkeys(refs) if (lease_entry := lease.find_entry(ref)) is not None
        ]
        if not found:
            return
        if lease.origin != self._leases.ordinal:
            self._leases.acquire_lease(id_, kind=lease.kind, term=0, epoch=lease.epoch, now=now)
        with _changing_many_entries(lease) if len(found) > 1 else contextlib.nullcontext():
            for lease_entry in found:
                self._entries.remove_lease_entry(lease, lease_entry, reason, now, quietly=True)
        self._remove_lease_if_empty(lease, reason, now)
        self._leases.commit_command(now)

    def deregister_from_all(
        self,
        ref: EntryRef,
        *,
        include_operators: bool,
        now: float,
        reason: EventReason = EventReason.DEREGISTERED,
    ) -> bool:
        """Remove an ephemeral instance from all leases, and return whether anything was removed.

        Entries of sessions on other live replicas are skipped, because only a lease's owner can change it.
        """
        found = self.find_registrations(ref, include_operators=include_operators)
        return len(self.remove_registrations(found, reason, now)) < len(found)

    def deregister_disconnected(self, ref: EntryRef, now: float) -> None:
        """Remove an instance from this replica's leases that are waiting for a gRPC client to reconnect."""
        for registration in self.find_registrations(ref, include_operators=False):
            lease = self._leases.by_id.get(registration.lease)
            if lease is not None and lease.kind is LeaseKind.CONNECTION and self._is_waiting(lease):
                self.remove_registrations([registration], EventReason.DEREGISTERED, now)

    def find_registrations(self, ref: EntryRef, *, include_operators: bool) -> list[Registration]:
        """Return the registrations of an ephemeral instance by all publishers, on any replica."""
        return [
            Registration(lease_entry.lease, lease_entry.ref, lease_entry.first_order)
            for lease_entry in self._groups.get_entries(group_key(ref))
            if (lease_entry.entry.service_key, lease_entry.entry.ip, lease_entry.entry.port)
            == (ref.service_key, ref.ip, ref.port)
            and lease_entry.entry.ephemeral
            and (include_operators or lease_entry.kind is not LeaseKind.OPERATOR)
        ]

    def remove_registrations(
        self, registrations: Iterable[Registration], reason: EventReason, now: float
    ) -> dict[Registration, int]:
        """Remove the registrations that this replica can change, and return the rest with their replicas.

        A connected publisher registers again afterward, unless the reason is ``RELEASED``, which means that
        the publisher's own pod has asked for the removal.
        """
        remaining = {}
        for registration in registrations:
            lease = self._leases.by_id.get(registration.lease)
            lease_entry = lease.find_entry(registration.ref) if lease is not None else None
            if lease is None or lease_entry is None or lease_entry.first_order != registration.since:
                continue
            if not self._may_write_lease(lease) and not lease_entry.orphan:
                remaining[registration] = lease.origin
                continue
            if lease.origin != self._leases.ordinal:
                # Take the lease over first, because only the owner's writes are replicated.
                self._leases.acquire_lease(lease.id, kind=lease.kind, term=0, epoch=lease.epoch, now=now)
            self._entries.remove_lease_entry(
                lease, lease_entry, reason, now, quietly=reason is EventReason.RELEASED
            )
            self._remove_lease_if_empty(lease, reason, now)
        self._leases.commit_command(now)
        return remaining

    def _finish_registration(self, lease: Lease, registered: list[LeaseEntry], now: float) -> int:
        if registered:
            self._superseded.remove_superseded_entries(lease, registered, now)
        if not lease.kind.is_http:
            self._leases.record_lease_heartbeat(lease, now)
        # Existing entries already have a timer, so only the new ones need scheduling.
        if registered:
            self._leases.schedule_expiry(lease, registered)
        self._leases.commit_command(now)
        return lease.term

    def _writable_lease(self, id_: LeaseId, now: float) -> Lease:
        lease = self._leases.by_id.get(id_)
        if lease is None or not self._may_write_lease(lease):
            raise Problem("lease_ended", f"lease {id_} has ended or is not attached; attach to it again")
        if lease.origin != self._leases.ordinal:
            lease = self._leases.acquire_lease(id_, kind=LeaseKind.HTTP, term=0, epoch=0, now=now)
        if lease.kind.is_operator:
            self._operators.check_operator_epoch(lease.epoch)
        return lease

    def _may_write_lease(self, lease: Lease) -> bool:
        """Return whether this replica owns the lease or, for a plain HTTP client, can take it over."""
        return lease.origin == self._leases.ordinal or lease.kind is LeaseKind.HTTP

    def _check_new_entries(
        self, id_: LeaseId, entries: Collection[Entry], now: float, *, limited: bool
    ) -> None:
        for entry in entries:
            if entry.owner:
                self._pods.check_pod_not_ended(entry.owner, now)
        if limited:
            self._quotas.check_instance_limits(id_, entries)

    def _remove_lease_if_empty(self, lease: Lease, reason: EventReason, now: float) -> None:
        if (
            not lease.has_entries
            and lease.holder is None
            and lease.origin == self._leases.ordinal
            and lease.kind.expires
        ):
            self._leases.remove_lease(lease, reason, now)

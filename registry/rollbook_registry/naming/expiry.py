"""Lease expiry, which marks instances unhealthy and then removes them when their heartbeats stop.

``LeaseExpiry.expiry_steps`` drives the process. The timer wheel yields the leases whose deadline has passed,
and ``find_overdue_leases`` filters out those that have been renewed since. ``SelfPreservation`` then limits
how many of the rest can expire, and ``expire_leases`` removes their entries.

The wheel stores one deadline per lease, and heartbeats never touch it. Instead, when a deadline passes, the
next one is computed from the lease's last heartbeat.
"""

import dataclasses
from collections.abc import Iterable, Iterator

from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.naming.containers.timer_wheel import TimerWheel
from rollbook_registry.naming.model.events import (
    Event,
    EventReason,
    InstanceRegistered,
    LeaseChanged,
    LeaseDeadline,
)
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import Lease, LeaseKind
from rollbook_registry.naming.model.overloads import OverloadHistory
from rollbook_registry.naming.self_preservation import SelfPreservation
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable


@dataclasses.dataclass(eq=False, repr=False)
class ExpiryCommands:
    """Catalog commands that handle missed heartbeats."""

    _timings: ExpiryTimings
    _events: list[Event]
    _entries: EntryTable
    _leases: LeaseTable
    _overloads: OverloadHistory
    _groups: EntryGroups

    def __post_init__(self) -> None:
        self.get_lease = self._leases.by_id.get
        self._http_silence_factor = 1.0

    def set_http_silence_factor(self, factor: float) -> None:
        """Scale the timeouts of plain HTTP clients, whose heartbeats may be going to an unreachable peer."""
        self._http_silence_factor = factor

    def find_overdue_leases(self, ids: Iterable[LeaseId], now: float) -> list[LeaseId]:
        """Return the leases that have entries due for removal.

        Other leases are handled immediately: their entries are marked unhealthy if necessary, and their
        timers are rescheduled.
        """
        overdue = []
        for id_ in ids:
            lease = self._expirable_lease(id_)
            if lease is None:
                continue
            silence_factor = self._silence_factor_of(lease)
            excused = self._count_excused_seconds(lease, now)
            deadline = lease.next_deadline(lease.entries.values(), silence_factor)
            if deadline is not None and now - excused < deadline:
                # This is the common case: the lease was renewed after its timer was set.
                deadline += excused
                lease.protected = False
                # An extended timeout can be revoked at any time, so keep checking at the normal interval.
                next_check = deadline if silence_factor == 1.0 else now + self._timings.unhealthy_after
                self._events.append(LeaseDeadline(id_, min(deadline, next_check)))
            elif lease.has_overdue_entry(now - excused, silence_factor):
                overdue.append(id_)
            else:
                self._expire_lease(lease, now, remove=False)
        self._leases.commit_command(now)
        return overdue

    def expire_leases(self, ids: Iterable[LeaseId], now: float, *, remove: bool = True) -> None:
        """Remove overdue entries or, if ``remove`` is false, keep them and mark them as protected."""
        for id_ in ids:
            lease = self._expirable_lease(id_)
            if lease is not None:
                self._expire_lease(lease, now, remove=remove)
        self._leases.commit_command(now)

    def is_lease_overdue(self, id_: LeaseId, now: float) -> bool:
        lease = self._leases.by_id.get(id_)
        if lease is None or lease.origin != self._leases.ordinal:
            return False
        return lease.has_overdue_entry(now - self._count_excused_seconds(lease, now))

    def count_expirable_leases(self) -> int:
        own = self._leases.ordinal
        ids = [
            o.id for o in self._leases.by_id.values() if o.has_entries and o.origin == own and o.kind.expires
        ]
        return len(ids) - len(self.find_private_leases().intersection(ids))

    def find_private_leases(self) -> set[LeaseId]:
        """Return the leases that have only private entries."""
        groups, leases = self._groups, self._leases.by_id
        ids = {e.lease for g in filter(None, map(groups.get, groups.private_endpoints)) for e in g.entries}
        return {id_ for id_ in ids if all(map(groups.is_private, leases[id_].entries.values()))}

    def _expirable_lease(self, id_: LeaseId) -> Lease | None:
        lease = self._leases.by_id.get(id_)
        if lease is None or lease.origin != self._leases.ordinal or lease.orphan:
            return None
        return lease if lease.kind.expires and lease.has_entries else None

    def _silence_factor_of(self, lease: Lease) -> float:
        return self._http_silence_factor if lease.kind.is_http else 1.0

    def _count_excused_seconds(self, lease: Lease, now: float) -> float:
        """Return how many seconds of a disconnected client's silence fell within an overload."""
        if not self._overloads or lease.holder is not None:
            return 0.0
        since = min(map(lease.last_heartbeat_of, lease.entries.values()), default=now)
        if lease.kind is LeaseKind.CONNECTION:
            # ``last_heartbeat`` includes the reconnection grace period. Subtract it, so that overloads during
            # that period are excused too.
            since -= self._timings.reconnection_grace
        return self._overloads.count_excused_seconds(since, now, self._overloads.find_client_ports(lease))

    def _expire_lease(self, lease: Lease, now: float, *, remove: bool) -> None:
        rest = []
        silence_factor = self._silence_factor_of(lease)
        excused = self._count_excused_seconds(lease, now)
        for lease_entry in list(lease.entries.values()):
            silence = (now - excused - lease.last_heartbeat_of(lease_entry)) / silence_factor
            overdue = silence >= lease_entry.remove_after
            if overdue and remove:
                self._entries.remove_lease_entry(lease, lease_entry, EventReason.EXPIRED, now)
                continue
            if not lease_entry.silent and silence >= lease_entry.silence_limit:
                self._entries.mark_entry_silent(lease, lease_entry)
            if not overdue:
                rest.append(lease_entry)
            elif not lease.protected:
                self._entries.record_entry_event(lease_entry, EventReason.PROTECTED)
        lease.protected = len(rest) < len(lease.entries)
        if not lease.has_entries:
            self._leases.remove_lease(lease, EventReason.EXPIRED, now)
        # Protected entries need no timer, because they are rechecked when the self-preservation window ends.
        self._leases.schedule_expiry(lease, rest)


class LeaseExpiry:
    """Connects the timer wheel and self-preservation to the catalog's expiry commands.

    A timer is only a reminder to check a lease. The commands decide from the lease's last heartbeat, and they
    check again before they remove anything, so an outdated timer or a heartbeat between two steps cannot
    remove a live instance. All overdue leases are collected before any is removed, because self-preservation
    must see the full extent of a failure.
    """

    def __init__(
        self, commands: ExpiryCommands, timers: TimerWheel[LeaseId], self_preservation: SelfPreservation
    ) -> None:
        self._commands = commands
        self.timers = timers
        self.self_preservation = self_preservation

    def schedule_lease_check(self, deadline: LeaseDeadline | InstanceRegistered) -> None:
        self.timers.schedule_key(deadline.lease, deadline.at)

    def cancel_lease_check(self, change: LeaseChanged) -> None:
        """Cancel the timer of an ended lease, which could otherwise occupy memory for up to a day."""
        if self._commands.get_lease(change.lease) is None:
            self.timers.cancel_key(change.lease)

    def expiry_steps(self, now: float) -> Iterator[None]:
        """Expire the leases that are due, yielding between batches so that other tasks can run."""
        commands, self_preservation = self._commands, self.self_preservation
        kept_before = self_preservation.leases_to_recheck(now)
        overdue: dict[LeaseId, None] = {}
        for leases in self._split_leases(kept_before):
            overdue.update((lease, None) for lease in leases if commands.is_lease_overdue(lease, now))
            yield
        for leases in self._split_leases(self.timers.pop_due_keys(now)):
            overdue.update(dict.fromkeys(commands.find_overdue_leases(leases, now)))
            yield
        if not overdue and not kept_before:
            return
        # Check again, because heartbeats may have arrived between the steps.
        silent = commands.find_overdue_leases(overdue, now)
        # A sleeping laptop is not a sign of a network failure, so self-preservation ignores its lease.
        private = commands.find_private_leases().intersection(silent)
        decision = self_preservation.select_expired_leases(
            [id_ for id_ in silent if id_ not in private],
            count_leases=commands.count_expirable_leases,
            now=now,
        )
        for leases in self._split_leases(decision.expired + sorted(private)):
            commands.expire_leases(leases, now)
            yield
        for leases in self._split_leases(decision.kept):
            commands.expire_leases(leases, now, remove=False)
            yield

    def _split_leases(self, leases: Iterable[LeaseId]) -> Iterator[list[LeaseId]]:
        """Split the leases into batches of about ``ITEMS_PER_STEP`` entries."""
        step: list[LeaseId] = []
        size = 0
        for id_ in leases:
            lease = self._commands.get_lease(id_)
            step.append(id_)
            size += len(lease.entries) if lease is not None else 1
            if size >= ITEMS_PER_STEP:
                yield step
                step, size = [], 0
        if step:
            yield step

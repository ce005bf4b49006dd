"""Lease expiry, which marks instances unhealthy and then removes them when their heartbeats stop.

``LeaseExpiry.expiry_steps`` drives the process. The timer wheel yields the leases whose deadline has passed,
and ``find_overdue_leases`` filters out those that have been renewed since. ``SelfPreservation`` then limits
how many of the rest can expire, and ``expire_leases`` removes their entries.

Self-preservation is modeled on Eureka's ``AbstractInstanceRegistry.evict``. When many leases miss their
heartbeats together, the registry or the network is probably at fault, so only a fraction of the leases can
expire in each window. They are chosen at random so that no service is emptied ahead of the others. Explicit
deregistrations and pods that are confirmed gone do not count toward this budget. Unlike in Eureka, each
window starts with a fresh budget, so self-preservation cannot get stuck (Netflix/eureka#1067, #1073, #1247).
"""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook_registry.naming.events import EventReason, InstanceRegistered, LeaseDeadline
from rollbook_registry.naming.state.lease_table import CatalogState

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from rollbook.model.identifiers import LeaseId
    from rollbook_registry.naming.events import LeaseChanged
    from rollbook_registry.naming.leases import Lease
    from rollbook_registry.naming.timer_wheel import TimerWheel

ENTRIES_PER_STEP: Final = 256
"""Batch size that keeps each expiry step to a few milliseconds, even if every entry is removed."""


class ExpiryCommands(CatalogState):
    """Catalog commands that handle missed heartbeats."""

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
            deadline = lease.next_deadline(lease.entries.values(), silence_factor)
            if deadline is not None and now < deadline:
                # This is the common case: the lease was renewed after its timer was set.
                lease.protected = False
                # An extended timeout can be revoked at any time, so keep checking at the normal interval.
                next_check = deadline if silence_factor == 1.0 else now + self.timings.unhealthy_after
                self._events.append(LeaseDeadline(id_, min(deadline, next_check)))
            elif lease.has_overdue_entry(now, silence_factor):
                overdue.append(id_)
            else:
                self._expire_lease(lease, now, remove=False)
        self._commit_command(now)
        return overdue

    def expire_leases(self, ids: Iterable[LeaseId], now: float, *, remove: bool = True) -> None:
        """Remove overdue entries or, if ``remove`` is false, keep them and mark them as protected."""
        for id_ in ids:
            lease = self._expirable_lease(id_)
            if lease is not None:
                self._expire_lease(lease, now, remove=remove)
        self._commit_command(now)

    def is_lease_overdue(self, id_: LeaseId, now: float) -> bool:
        lease = self._leases.get(id_)
        return lease is not None and lease.origin == self.ordinal and lease.has_overdue_entry(now)

    def count_expirable_leases(self) -> int:
        own = self.ordinal
        return len([o for o in self._leases.values() if o.has_entries and o.origin == own and o.expires])

    def _expirable_lease(self, id_: LeaseId) -> Lease | None:
        lease = self._leases.get(id_)
        if lease is None or lease.origin != self.ordinal or lease.orphan:
            return None
        return lease if lease.expires and lease.has_entries else None

    def _expire_lease(self, lease: Lease, now: float, *, remove: bool) -> None:
        rest = []
        silence_factor = self._silence_factor_of(lease)
        for lease_entry in list(lease.entries.values()):
            silence = (now - lease.last_heartbeat_of(lease_entry)) / silence_factor
            overdue = silence >= lease_entry.remove_after
            if overdue and remove:
                self._remove_lease_entry(lease, lease_entry, EventReason.EXPIRED, now)
                continue
            if not lease_entry.silent and silence >= lease_entry.silence_limit:
                lease_entry.silent = True
                lease.silent_count += 1
                self._record_entry_change(lease, lease_entry, EventReason.SILENT)
            if not overdue:
                rest.append(lease_entry)
            elif not lease.protected:
                self._record_entry_event(lease_entry, EventReason.PROTECTED)
        lease.protected = len(rest) < len(lease.entries)
        if not lease.has_entries:
            self._remove_lease(lease, EventReason.EXPIRED, now)
        # Protected entries need no timer, because they are rechecked when the self-preservation window ends.
        self._schedule_expiry(lease, rest)


@dataclasses.dataclass(frozen=True, kw_only=True)
class SelfPreservationLimits:
    """Each ``window``, up to ``share`` of all leases or ``floor`` leases can expire, whichever is more."""

    share: float = 0.15
    floor: int = 20
    window: float = 60.0


class ExpiryDecision(NamedTuple):
    expired: list[LeaseId]
    kept: list[LeaseId]


class SelfPreservation:
    def __init__(self, limits: SelfPreservationLimits, rng: random.Random) -> None:
        self._limits = limits
        self._rng = rng
        self._window_end: float | None = None
        self._lease_count = 0
        self._expired_count = 0
        self._kept: dict[LeaseId, None] = {}

    @property
    def kept_count(self) -> int:
        return len(self._kept)

    @property
    def active(self) -> bool:
        return bool(self._kept)

    def leases_to_recheck(self, now: float) -> list[LeaseId]:
        return list(self._kept) if self._is_window_over(now) else []

    def select_expired_leases(
        self, overdue: Sequence[LeaseId], *, count_leases: Callable[[], int], now: float
    ) -> ExpiryDecision:
        """Choose which overdue leases expire now. ``count_leases`` must include the overdue leases."""
        if self._is_window_over(now):
            self._window_end = now + self._limits.window
            lease_count = self._lease_count = count_leases()
            self._expired_count = 0
            self._kept = {}
            budget = self._remaining_budget(len(overdue), lambda: lease_count)
        else:
            budget = self._remaining_budget(len(overdue), count_leases)
        expired, kept = list(overdue), []
        if len(expired) > budget:
            chosen = set(self._rng.sample(range(len(overdue)), budget))
            expired = [lease for n, lease in enumerate(overdue) if n in chosen]
            kept = [lease for n, lease in enumerate(overdue) if n not in chosen]
        self._expired_count += len(expired)
        self._kept.update(dict.fromkeys(kept))
        return ExpiryDecision(expired, kept)

    def _is_window_over(self, now: float) -> bool:
        return self._window_end is None or now >= self._window_end

    def _remaining_budget(self, wanted: int, count_leases: Callable[[], int]) -> int:
        if self._limits.share >= 1:
            return wanted
        left = self._limits.floor - self._expired_count
        if left < wanted:
            # Leases that ended for other reasons during this window are known to be gone, so exclude them
            # from the total on which the budget is based.
            base = min(self._lease_count, count_leases() + self._expired_count)
            left = max(left, math.floor(self._limits.share * base) - self._expired_count)
        return max(0, left)


class LeaseExpiry:
    def __init__(
        self, catalog: ExpiryCommands, timers: TimerWheel[LeaseId], self_preservation: SelfPreservation
    ) -> None:
        self._catalog = catalog
        self._timers = timers
        self.self_preservation = self_preservation

    def schedule_lease_check(self, deadline: LeaseDeadline | InstanceRegistered) -> None:
        self._timers.schedule_key(deadline.lease, deadline.at)

    def cancel_lease_check(self, change: LeaseChanged) -> None:
        """Cancel the timer of an ended lease, which could otherwise occupy memory for up to a day."""
        if self._catalog.get_lease(change.lease) is None:
            self._timers.cancel_key(change.lease)

    def expiry_steps(self, now: float) -> Iterator[None]:
        """Expire the leases that are due, yielding between batches so that other tasks can run."""
        catalog, self_preservation = self._catalog, self.self_preservation
        kept_before = self_preservation.leases_to_recheck(now)
        overdue: dict[LeaseId, None] = {}
        for leases in self._split_leases(kept_before):
            overdue.update((lease, None) for lease in leases if catalog.is_lease_overdue(lease, now))
            yield
        for leases in self._split_leases(self._timers.pop_due_keys(now)):
            overdue.update(dict.fromkeys(catalog.find_overdue_leases(leases, now)))
            yield
        if not overdue and not kept_before:
            return
        # Check again, because heartbeats may have arrived between the steps.
        silent = catalog.find_overdue_leases(overdue, now)
        decision = self_preservation.select_expired_leases(
            silent, count_leases=catalog.count_expirable_leases, now=now
        )
        for leases in self._split_leases(decision.expired):
            catalog.expire_leases(leases, now)
            yield
        for leases in self._split_leases(decision.kept):
            catalog.expire_leases(leases, now, remove=False)
            yield

    def _split_leases(self, leases: Iterable[LeaseId]) -> Iterator[list[LeaseId]]:
        """Split the leases into batches of about ``ENTRIES_PER_STEP`` entries."""
        step: list[LeaseId] = []
        size = 0
        for id_ in leases:
            lease = self._catalog.get_lease(id_)
            step.append(id_)
            size += len(lease.entries) if lease is not None else 1
            if size >= ENTRIES_PER_STEP:
                yield step
                step, size = [], 0
        if step:
            yield step

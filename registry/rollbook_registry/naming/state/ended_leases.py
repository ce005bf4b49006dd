"""Remembers ended leases and removed instances for a while, so that late requests can be recognized.

A lease that is created again continues from its last term.
"""

from collections.abc import Callable
from itertools import islice, takewhile
from typing import Final

import msgspec

from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.containers.packed_log import BATCH_SIZE, PackedLog
from rollbook_registry.naming.model.events import EventReason

ENDED_LEASE_TTL: Final = 600.0
"""Seconds to remember an ended lease, so that late heartbeats for it can be recognized."""

MAX_ENDED_LEASES: Final = 100_000


class RemovedInstance(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """``deregistered_order`` is the entry's ``order`` if it was deregistered, and otherwise 0."""

    at: float
    reason: EventReason | None
    deregistered_order: int


class EndedLease(RemovedInstance, frozen=True, gc=False):
    """The record of an ended lease. For a plain HTTP client, ``reason`` is why its instance was removed."""

    term: int
    owner: str


class EndedLeases:
    def __init__(self, *, has_replicas: bool) -> None:
        self._has_replicas = has_replicas
        # Replication needs the IDs of ended leases. A standalone registry saves memory by storing hashes.
        self._ended: PackedLog[LeaseId | int, EndedLease] = PackedLog(
            str | int, EndedLease, capacity=MAX_ENDED_LEASES
        )
        self._ended_key: Callable[[LeaseId], LeaseId | int] = (lambda id_: id_) if has_replicas else hash
        self._pending: dict[LeaseId, EndedLease] = {}
        """The latest records. They are packed in batches, or before one of them is read."""
        self.removed_instances: dict[LeaseId, RemovedInstance] = {}
        """Removed instances of plain HTTP clients whose leases have not ended yet, by lease ID."""

    def find_ended_lease(self, id_: LeaseId) -> EndedLease | None:
        if id_ in self._pending:
            self._pack_leases()
        return self._ended.find_latest(self._ended_key(id_))

    def ended_term(self, id_: LeaseId) -> int | None:
        ended = self.find_ended_lease(id_)
        return None if ended is None else ended.term

    def ended_terms(self) -> dict[LeaseId, int]:
        self._pack_leases()
        return {id_: ended.term for id_, ended in self._ended.iterate_items() if not isinstance(id_, int)}

    def has_http_instance_ended(self, id_: LeaseId) -> bool:
        return id_ in self._pending or self._ended_key(id_) in self._ended or id_ in self.removed_instances

    def was_deregistered(self, id_: LeaseId, *, since: float) -> bool:
        """Return whether the instance was removed at or after ``since`` for a reason other than expiry."""
        removed = self.removed_instances.get(id_) or self.find_ended_lease(id_)
        return (
            removed is not None and removed.at >= since and removed.reason not in {None, EventReason.EXPIRED}
        )

    def remember_ended_lease(self, id_: LeaseId, ended: EndedLease) -> None:
        if id_ in self._pending or len(self._pending) >= BATCH_SIZE:
            self._pack_leases()
        self._pending[id_] = ended

    def _pack_leases(self) -> None:
        for id_, ended in self._pending.items():
            key = self._ended_key(id_)
            # Creating a lease removes any record that it had ended, so an earlier record exists only if
            # another replica sent a late write.
            former = self._ended.pop_latest(key) if self._has_replicas else None
            if former is not None and former.term > ended.term:
                # This is a late write for an older term, so keep the higher term.
                self._ended.append(key, msgspec.structs.replace(ended, term=former.term))
            else:
                self._ended.append(key, ended)
        self._pending.clear()

    def remember_removed_instance(self, id_: LeaseId, reason: EventReason, order: int, now: float) -> None:
        self.removed_instances[id_] = RemovedInstance(
            now, reason, order if reason is EventReason.DEREGISTERED else 0
        )
        if len(self.removed_instances) > MAX_ENDED_LEASES:
            # Evict 1% at a time, because fetching a dictionary's first key scans past all deleted slots.
            for oldest in list(islice(self.removed_instances, MAX_ENDED_LEASES // 100)):
                del self.removed_instances[oldest]

    def forget_lease(self, id_: LeaseId) -> int:
        """Forget that a lease has ended, and return its last term, or 0 if it is unknown."""
        if id_ in self._pending:
            self._pack_leases()
        ended = self._ended.pop_latest(self._ended_key(id_)) if self._ended else None
        return ended.term if ended else 0

    def remove_old_records(self, now: float) -> Steps[None]:
        self._pack_leases()
        oldest = now - ENDED_LEASE_TTL
        yield from self._ended.remove_oldest_while(lambda ended: ended.at <= oldest)
        for one in list(
            takewhile(lambda one: self.removed_instances[one].at <= oldest, self.removed_instances)
        ):
            del self.removed_instances[one]

"""Remembers ended leases and removed instances for a while, so that late requests can be recognized.

A lease that is created again continues from its last term.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from rollbook_registry.naming.events import EventReason

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook.model.identifiers import LeaseId

ENDED_LEASE_TTL: Final = 600.0
"""Seconds to remember an ended lease, so that late heartbeats for it can be recognized."""

MAX_ENDED_LEASES: Final = 100_000
ENDED_AT_STEP: Final = 0.25

K = TypeVar("K")


class RemovedInstance(msgspec.Struct, frozen=True, gc=False):
    at: float
    reason: EventReason | None


class EndedLease(RemovedInstance, frozen=True, gc=False):
    """The record of an ended lease. For a plain HTTP client, ``reason`` is why its instance was removed."""

    term: int
    owner: str


class EndedLeases:
    def __init__(self, *, has_replicas: bool) -> None:
        # Replication needs the IDs of ended leases. A standalone registry saves memory by storing hashes.
        self._ended: dict[LeaseId | int, EndedLease] = {}
        self._ended_key: Callable[[LeaseId], LeaseId | int] = (lambda id_: id_) if has_replicas else hash
        self._last_ended: EndedLease | None = None
        self.removed_instances: dict[LeaseId, RemovedInstance] = {}
        """Removed instances of plain HTTP clients whose leases have not ended yet, by lease ID."""

    def find_ended_lease(self, id_: LeaseId) -> EndedLease | None:
        return self._ended.get(self._ended_key(id_))

    def ended_term(self, id_: LeaseId) -> int | None:
        ended = self._ended.get(self._ended_key(id_))
        return None if ended is None else ended.term

    def ended_terms(self) -> dict[LeaseId, int]:
        return {id_: ended.term for id_, ended in self._ended.items() if not isinstance(id_, int)}

    def ended_containers(self) -> list[dict[Any, Any]]:
        return [self._ended, self.removed_instances]

    def has_http_instance_ended(self, id_: LeaseId) -> bool:
        return self._ended_key(id_) in self._ended or id_ in self.removed_instances

    def was_deregistered(self, id_: LeaseId, *, since: float) -> bool:
        """Return whether the instance was removed at or after ``since`` for a reason other than expiry."""
        removed = self.removed_instances.get(id_) or self._ended.get(self._ended_key(id_))
        return (
            removed is not None and removed.at >= since and removed.reason not in {None, EventReason.EXPIRED}
        )

    def remember_ended_lease(self, id_: LeaseId, ended: EndedLease) -> None:
        key = self._ended_key(id_)
        former = self._ended.pop(key, None)
        if former is not None and former.term > ended.term:
            # This is a late write for an older term, so keep the higher term.
            ended = EndedLease(ended.at, ended.reason, former.term, ended.owner)
        if ended == self._last_ended:
            ended = self._last_ended
        self._ended[key] = self._last_ended = ended
        if len(self._ended) > MAX_ENDED_LEASES:
            _remove_oldest(self._ended)

    def remember_removed_instance(self, id_: LeaseId, reason: EventReason, now: float) -> None:
        self.removed_instances[id_] = RemovedInstance(now, reason)
        if len(self.removed_instances) > MAX_ENDED_LEASES:
            _remove_oldest(self.removed_instances)

    def forget_lease(self, id_: LeaseId) -> int:
        """Forget that a lease has ended, and return its last term, or 0 if it is unknown."""
        ended = self._ended.pop(self._ended_key(id_), None)
        return ended.term if ended else 0

    def remove_old_records(self, now: float) -> None:
        # Collect the keys before deleting any. Fetching a dictionary's first key scans past all deleted
        # slots, so deleting from the front one key at a time would be quadratic.
        oldest = now - ENDED_LEASE_TTL
        for key in list(takewhile(lambda key: self._ended[key].at <= oldest, self._ended)):
            del self._ended[key]
        for one in list(
            takewhile(lambda one: self.removed_instances[one].at <= oldest, self.removed_instances)
        ):
            del self.removed_instances[one]


def _remove_oldest(memory: dict[K, Any]) -> None:
    """Evict the oldest 1% of the keys.

    Evicting one key at a time would be slow, because fetching a dictionary's first key scans past all deleted
    slots.
    """
    for key in list(islice(memory, MAX_ENDED_LEASES // 100)):
        del memory[key]

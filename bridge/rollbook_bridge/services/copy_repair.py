"""What this replica has published for one service on one side, and when that needs repair."""

from collections.abc import Iterable, Iterator
from typing import Final

from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook_bridge.services.copy_rules import Copies, Drift, copy_key, is_exportable
from rollbook_common.api.bridge_report import ORIGIN_KEY

REPAIR_DELAYS: Final = (1.5, 3.0, 15.0, 60.0)
"""Seconds before each attempt to repair the same drift. The first allows for the delay of a push."""

MAX_REPAIRS: Final = len(REPAIR_DELAYS)
"""Repairs of a copy stop after this many, even if each of them appears to help for a moment."""

STABLE_TIME: Final = 60.0
"""Seconds without drift after which a copy's repair count is reset."""

CONTEST_TIME: Final = 10.0
"""A copy that is displaced again within this many seconds is probably mistaken for a native instance."""

REJECTION_RETRY_INTERVAL: Final = 30.0
"""Rejected copies are offered again, because limits and permissions can change."""

_REASONS: Final = {"forbidden": "forbidden", "limit_reached": "limit"}
_HIDDEN: Final = (
    "the copy was accepted but is not listed; if its address was taken offline at the destination, enable "
    "it there or take the original instance offline too, because it still receives traffic at the source"
)
_OVERRIDDEN: Final = (
    "the original has a weight of 0, but its copy still receives traffic; if the copy was edited at the "
    "destination, set its weight to 0 there too, or take the original offline"
)
_PERSISTENT_SERVICE: Final = (
    "this instance still receives traffic in Rollbook, but is offline or missing in the remote side's "
    "persistent service; stop its traffic with `rollbook offline`, or enable or register it there"
)
_NOT_CONVERGING: Final = (
    f"the bridge stopped after {MAX_REPAIRS} attempts to correct this copy; check whether something else "
    f"changes it there, or whether a native instance at its address has the metadata key {ORIGIN_KEY}"
)


class Publication:
    """The copies that a side has accepted, and the ones that it has rejected.

    Attributes:
        handover_ends: When to remove the copies from their previous connection, if they have moved.
    """

    def __init__(self) -> None:
        self.copies: Copies = {}
        self.handover_ends: float | None = None
        self._rejected: dict[InstanceKey, tuple[Instance, Problem]] = {}
        self._drift: Drift | None = None
        self._drifting: set[InstanceKey] = set()
        # The number of repairs of each copy, and when it last drifted.
        self._repairs: dict[InstanceKey, tuple[int, float]] = {}
        self._displacements: dict[InstanceKey, tuple[int, float]] = {}
        self._withdrawn: set[InstanceKey] = set()
        self._hidden: tuple[InstanceKey, ...] = ()
        self._attempts = self._counted = 0
        self._repair_at = self._retry_at = 0.0

    @property
    def is_intact(self) -> bool:
        return self._drift is None and not self._rejected and self.handover_ends is None

    def take_count_change(self) -> int:
        """Return how much the number of copies has changed since the last call."""
        before, self._counted = self._counted, len(self.copies)
        return self._counted - before

    def is_due(self, now: float) -> bool:
        """Return whether it is time to repair the drift, retry the rejected copies, or end a handover."""
        is_handed_over = self.handover_ends is not None and now >= self.handover_ends
        return self._is_repair_due(now) or bool(self._rejected and now >= self._retry_at) or is_handed_over

    def _is_repair_due(self, now: float) -> bool:
        return now >= self._repair_at and any(
            self._count_repairs(key) < MAX_REPAIRS for key in self._drifting
        )

    def _count_repairs(self, key: InstanceKey) -> int:
        return self._repairs.get(key, (0, 0.0))[0]

    def reset_repairs(self, wanted: Copies) -> None:
        """Reset the count of each copy that is about to be added, such as after a flap or a reconnection."""
        for key in [key for key in self._repairs if key in wanted and key not in self.copies]:
            del self._repairs[key]

    def has_lost_copies(self, drift: Drift | None) -> bool:
        """Return whether copies that were listed at the last comparison are now missing."""
        return bool(drift and set(drift.missing).difference(self._drift.missing if self._drift else ()))

    def record_drift(self, drift: Drift | None, now: float, *, is_urgent: bool = False) -> None:
        if drift != self._drift:
            self._repairs = {
                key: (count, now if key in self._drifting else drifted_at)
                for key, (count, drifted_at) in self._repairs.items()
                if key in self._drifting or now < drifted_at + STABLE_TIME
            }
            self._drifting = {key for keys in drift or () for key in keys}
            self._drift, self._attempts = drift, 0
            self._repair_at = now if is_urgent else now + REPAIR_DELAYS[0]
            self._hidden = tuple(set(self._hidden).intersection(drift.missing)) if drift else ()

    def start_repair(self, now: float) -> Drift | None:
        """Return the drift if it is time to repair it."""
        if self._drift is None or not self._is_repair_due(now):
            return None
        self._repairs |= {key: (self._count_repairs(key) + 1, now) for key in self._drifting}
        if self._attempts:
            # Sending these copies again has not helped, so they were not simply lost.
            self._hidden = tuple(self._drift.missing)
        self._attempts = min(self._attempts + 1, len(REPAIR_DELAYS) - 1)
        self._repair_at = now + REPAIR_DELAYS[self._attempts]
        return self._drift

    def record_rejection(self, copy: Instance, problem: Problem, now: float) -> None:
        if not self._rejected:
            self._retry_at = now + REJECTION_RETRY_INTERVAL
        self._rejected[copy.key] = copy, problem

    def omit_rejected(self, wanted: Copies, now: float) -> Copies:
        """Leave out the copies that were recently rejected and have not changed since."""
        if not self._rejected:
            return wanted
        recent = self._rejected if now < self._retry_at else {}
        self._rejected = {key: found for key, found in recent.items() if wanted.get(key) == found[0]}
        return {key: i for key, i in wanted.items() if key not in self._rejected}

    def omit_contested(self, wanted: Copies, sources: Iterable[Instance], now: float) -> Copies:
        """Omit the copies that keep being displaced by a native instance at the same address.

        If a side strips the bridge's metadata marks, a copy comes back looking like a native instance. The
        bridge would then withdraw and republish that copy forever. An omitted copy is tried again after its
        source instance has gone out of service and returned.
        """
        # A withdrawal that fails and is retried counts only once.
        counted, self._withdrawn = self._withdrawn, self.copies.keys() - wanted.keys()
        if not self._withdrawn and not self._displacements:
            return wanted
        for key in self._withdrawn - counted:
            count, last = self._displacements.get(key, (0, now))
            self._displacements[key] = count + 1 if now - last < CONTEST_TIME else 1, now
        alive = {copy_key(i) for i in sources if is_exportable(i)}
        self._displacements = {key: found for key, found in self._displacements.items() if key in alive}
        contested = self._list_contested()
        return {key: i for key, i in wanted.items() if key not in contested}

    def _list_contested(self) -> set[InstanceKey]:
        return {key for key, (count, _) in self._displacements.items() if count >= MAX_REPAIRS}

    def list_problems(self) -> Iterator[tuple[InstanceKey, str, str]]:
        """Yield the key, the reason, and an explanation for each copy that is not listed as published."""
        for key, (_, problem) in self._rejected.items():
            detail = problem.detail
            if "is persistent service" in detail:  # Nacos has no error code for this
                detail = f"{_PERSISTENT_SERVICE} ({detail})"
            yield key, name_reason(problem), detail
        for key in self._hidden:
            yield key, "hidden", _HIDDEN
        # Report a copy as overridden only after a repair has failed, because the list may simply be stale.
        suspects = self._drift.overridden if self._drift else ()
        overridden = [key for key in suspects if self._count_repairs(key) > 1]
        for key in overridden:
            yield key, "overridden", _OVERRIDDEN
        stuck = {key for key in self._drifting if self._count_repairs(key) >= MAX_REPAIRS}
        for key in sorted((stuck | self._list_contested()).difference(self._hidden, overridden)):
            yield key, "not_converging", _NOT_CONVERGING


def name_reason(problem: Problem) -> str:
    return _REASONS.get(problem.code, "rejected")

"""Self-preservation, which limits how many leases can expire in a short time.

It is modeled on Eureka's ``AbstractInstanceRegistry.evict``. When many leases miss their heartbeats together,
the registry or the network is probably at fault, so only a fraction of the leases can expire in each window.
They are chosen at random so that no service is emptied ahead of the others. Explicit deregistrations and pods
that are confirmed gone do not count toward this budget. Unlike in Eureka, each window starts with a fresh
budget, so self-preservation cannot get stuck (Netflix/eureka#1067, #1073, #1247).
"""

import dataclasses
import math
import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rollbook.model.identifiers import LeaseId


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

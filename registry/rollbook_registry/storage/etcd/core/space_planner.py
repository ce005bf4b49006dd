"""Decides when to compact etcd, defragment a member, and disarm the NOSPACE alarm.

etcd keeps every revision until it is compacted, and its quota applies to the size of each member's database
file, which shrinks only when the member is defragmented. Time-based compaction cannot keep up with a large
configuration that is republished quickly, so the planner compacts by the amount of data written. That also
bounds etcd's memory, because a member loads all the revisions that a reconnecting watch has missed at once.

Replicas cannot coordinate through a lock, because etcd rejects all puts and new leases during an alarm.
Compacting and disarming are idempotent, so every replica does both. Three rules keep the replicas from
defragmenting several members at the same time:

- Every replica picks the same member: the one with the lowest ID that needs it.
- A member does not respond while it is being defragmented, and no replica starts another defragmentation
  while a member is silent.
- Each replica gives the replicas with lower ordinals time to act first.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from rollbook.backoff import compute_backoff
from rollbook_registry.storage.core.interface import MAX_BATCH_BYTES

MAX_HISTORY_STEP: Final = 96 * 1024 * 1024
"""Bytes written between compactions.

etcd retains between one and two steps of history, so that a replica can finish loading or resume its watch.
"""

CLEANUP_SHARE: Final = 0.7
"""The share of the quota at which a member is defragmented. It is below the share that raises a warning."""

MIN_RECLAIMED_SHARE: Final = 0.1
"""The share of the quota that a defragmentation must reclaim, unless the alarm is active."""

FULL_COMPACTION_INTERVAL: Final = 300.0
"""Minimum seconds between preventive compactions that retain no history."""

STANDBY_DELAY: Final = 10.0
"""Seconds that a replica waits for each replica with a lower ordinal."""

DEFRAGMENTATION_TIMEOUT: Final = 120.0
"""Seconds after which a silent member is considered to be down rather than busy."""

MIN_PAUSE: Final = 2.0
FAILURE_PAUSE: Final = 60.0
MAX_FAILURE_PAUSE: Final = 3600.0
"""The pause doubles after each failure, because a member that is short of memory crashes on every attempt."""
PAUSE_FACTOR: Final = 4
"""The pause after a defragmentation, as a multiple of its duration."""


class MemberSpace(NamedTuple):
    """The status of one member. ``size`` is the size of its file, of which ``in_use`` bytes hold data."""

    url: str
    member_id: int
    revision: int
    size: int
    in_use: int
    quota: int
    has_alarm: bool = False

    @property
    def usable(self) -> int:
        """The largest database size at which the alarm can be disarmed without immediately recurring."""
        return self.quota - min(self.quota // 4, max(self.quota // 20, 2 * MAX_BATCH_BYTES))


class SpaceSurvey(NamedTuple):
    """The result of asking every member for its status.

    Attributes:
        members: The members that responded.
        silent: The number of members that timed out, and may therefore be defragmenting.
        down: The number of members that failed in any other way.
    """

    members: Sequence[MemberSpace]
    silent: int = 0
    down: int = 0

    @property
    def has_alarm(self) -> bool:
        return any(member.has_alarm for member in self.members)


class Compact(NamedTuple):
    revision: int


class Defragment(NamedTuple):
    """Defragment a member once it has finished compacting to ``revision``."""

    member: MemberSpace
    revision: int


class Disarm(NamedTuple):
    pass


type SpaceAction = Compact | Defragment | Disarm


class SpacePlanner:
    """Plans one action at a time. The caller reports each result before it asks for the next action."""

    def __init__(self, *, ordinal: int) -> None:
        self._standby_delay = ordinal * STANDBY_DELAY
        self.history_step = MAX_HISTORY_STEP
        self.missing_bytes = 0
        """The amount of live data that must be deleted to end the alarm, or 0 if maintenance may suffice."""
        self._previous: dict[int, MemberSpace] = {}
        self._written = 0
        self._checkpoint = 0
        self._compacted = 0
        self._next_full_compaction = -math.inf
        self._next_disarm = -math.inf
        self._failures = 0
        self._next_defragmentation: dict[int, float] = {}
        self._defragmented_in_alarm: dict[int, int] = {}
        """The revision at which each member was last defragmented during the current alarm."""
        self._needed_since = math.inf
        self._silent_since = math.inf

    def plan_action(self, survey: SpaceSurvey, now: float) -> SpaceAction | None:
        members = sorted((m for m in survey.members if m.quota > 0), key=lambda m: m.member_id)
        self._silent_since = min(self._silent_since, now) if survey.silent else math.inf
        if not members:
            return None
        self._observe_members(members, has_alarm=survey.has_alarm)
        if compaction := self._plan_compaction(members, now, has_alarm=survey.has_alarm):
            return compaction
        if survey.silent and now - self._silent_since < DEFRAGMENTATION_TIMEOUT:
            self._needed_since = math.inf
            return None
        if survey.has_alarm and all(member.size <= member.usable for member in members):
            return Disarm() if now >= self._next_disarm else None
        return self._plan_defragmentation(members, survey, now)

    def record_result(self, action: SpaceAction, *, succeeded: bool, duration: float, now: float) -> None:
        if isinstance(action, Defragment):
            backoff = compute_backoff(self._failures, FAILURE_PAUSE, MAX_FAILURE_PAUSE)
            pause = max(MIN_PAUSE if succeeded else backoff, PAUSE_FACTOR * duration)
            self._failures = 0 if succeeded else self._failures + 1
            self._next_defragmentation[action.member.member_id] = now + pause
            if succeeded and action.member.has_alarm:
                self._defragmented_in_alarm[action.member.member_id] = action.member.revision
        elif isinstance(action, Disarm):
            self._next_disarm = now + MIN_PAUSE
        elif succeeded:
            self._compacted = max(self._compacted, action.revision)

    def _observe_members(self, members: Sequence[MemberSpace], *, has_alarm: bool) -> None:
        pairs = [(self._previous.get(member.member_id, member), member) for member in members]
        self._previous = {member.member_id: member for member in members}
        revision = max(member.revision for member in members)
        if not self._checkpoint or revision < self._compacted:
            # This is the first survey, or etcd has been restored from a backup.
            self._checkpoint, self._compacted, self._written = revision, 0, 0
        self._written += max(0, *(after.in_use - before.in_use for before, after in pairs))
        if any(after.size < before.size for before, after in pairs):
            self._needed_since = math.inf  # a defragmentation has just finished, so keep waiting
        headroom = min(member.quota - member.in_use for member in members)
        self.history_step = min(MAX_HISTORY_STEP, max(headroom // 8, MAX_BATCH_BYTES))
        if not has_alarm:
            self._defragmented_in_alarm.clear()
        self.missing_bytes = max(map(self._count_missing_bytes, members))

    def _count_missing_bytes(self, member: MemberSpace) -> int:
        defragmented_at = self._defragmented_in_alarm.get(member.member_id)
        if defragmented_at is None:
            return 0
        # Unless something has been deleted since the last defragmentation, the file cannot shrink further.
        smallest = member.size if member.revision == defragmented_at else member.in_use
        return max(0, smallest - member.usable)

    def _plan_compaction(
        self, members: Sequence[MemberSpace], now: float, *, has_alarm: bool
    ) -> Compact | None:
        revision = max(member.revision for member in members)
        is_crowded = any(member.in_use >= CLEANUP_SHARE * member.quota for member in members)
        if revision > self._compacted and (has_alarm or (is_crowded and now >= self._next_full_compaction)):
            self._next_full_compaction = now + FULL_COMPACTION_INTERVAL
            self._checkpoint, self._written = revision, 0
            return Compact(revision)
        if self._written >= self.history_step:
            target, self._checkpoint, self._written = self._checkpoint, revision, 0
            if target > self._compacted:
                return Compact(target)
        return None

    def _plan_defragmentation(
        self, members: Sequence[MemberSpace], survey: SpaceSurvey, now: float
    ) -> Defragment | None:
        # Defragmenting stalls a member. With another member down, that is justified only if writes are
        # already failing.
        may_stall = survey.has_alarm or not (survey.silent or survey.down)
        member = next(
            (m for m in members if self._needs_defragmentation(m, has_alarm=survey.has_alarm)), None
        )
        if member is None or not may_stall:
            self._needed_since = math.inf
            return None
        self._needed_since = min(self._needed_since, now)
        earliest = max(
            self._needed_since + self._standby_delay,
            self._next_defragmentation.get(member.member_id, -math.inf),
        )
        return Defragment(member, self._compacted) if now >= earliest else None

    def _needs_defragmentation(self, member: MemberSpace, *, has_alarm: bool) -> bool:
        if has_alarm:
            # This tries once even if nothing seems to be free, because `in_use` counts half-empty pages.
            return member.size > member.usable and not self._count_missing_bytes(member)
        return (
            member.size >= CLEANUP_SHARE * member.quota
            and member.size - member.in_use >= MIN_RECLAIMED_SHARE * member.quota
        )

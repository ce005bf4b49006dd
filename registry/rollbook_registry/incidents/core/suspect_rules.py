"""Finds suspects in the histories of configurations and workloads, and ranks them.

A change is *cleared* once a container of the service has started with it and stayed ready for a minute. Many
settings are read only at startup, so a change that is known to be *untested* is a suspect however old it is.
"""

import itertools
import math
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from rollbook_common.api.failures import RECOVERY_TIME
from rollbook_common.api.timeline import (
    CONFIG,
    RESTARTED,
    ROLLOUT_UNDONE,
    SUSPECT_SECONDS,
    EarlierVersion,
    Suspect,
)
from rollbook_common.rollouts.change import Precedent, find_precedent
from rollbook_registry.configs.core.records import ConfigRecord
from rollbook_registry.incidents.core.reports import WorkloadEvent

MAX_SUSPECTS: Final = 100
MAX_VERSIONS: Final = 100
"""The number of recent versions to examine for each configuration."""
MAX_EARLIER_VERSIONS: Final = 5
NEVER: Final = sys.float_info.max


class FailureTimes(NamedTuple):
    """The Unix times that determine which changes can explain a failure.

    Attributes:
        since: The start of the failure, or `NEVER` if the service is not failing.
        latest: The latest time at which a pod failed. A second bad change can prolong a failure.
        cleared_at: The latest start of a container that then stayed ready for a minute, or 0 if unknown.
        window: The length of the period before the failure in which any change is a suspect.
        failures: The recent times at which an instance or a workload of the service began to fail.
        tried_at: If containers are crashing, the latest start of one that then failed.
        starts: The recent starts of containers that then stayed ready for a minute.
    """

    since: float
    latest: float
    cleared_at: float = 0.0
    window: float = SUSPECT_SECONDS
    failures: Sequence[float] = ()
    tried_at: float = math.inf
    starts: Sequence[float] = ()

    def covers(self, at: float, *, is_untested: bool) -> bool:
        return at <= self.latest and (is_untested or at >= self.since - self.window)

    def was_failing(self, at: float) -> bool:
        """Return whether a change was made during this failure, or during one that may not have ended."""
        # An earlier failure is over if a container stayed up between that failure and the change.
        earliest = max(at - SUSPECT_SECONDS, self.cleared_at if self.cleared_at < at else 0.0)
        return at > self.since or any(earliest <= each <= at for each in self.failures)

    def has_recovered(self, at: float, *, is_cleared: bool | None) -> bool:
        """Return whether the service has worked since a rollback, so that a later failure is a new one."""
        if at >= self.since:
            return False
        failed_at = max(self.failures, default=0.0) if self.since == NEVER else self.since
        if is_cleared or failed_at <= at:
            return True
        # Without pods, the only evidence is the time that has passed without a failure.
        return is_cleared is None and failed_at > at + RECOVERY_TIME


class SuspectVersion(NamedTuple):
    record: ConfigRecord
    is_cleared: bool | None
    is_undone: bool
    roll_back_to: int
    earlier: list[EarlierVersion]
    awaits_restart: bool = False


def choose_version(
    versions: Sequence[ConfigRecord],
    times: FailureTimes,
    reached: tuple[float, float],
    is_broken: Callable[[ConfigRecord], object],
) -> SuspectVersion | None:
    """Return a configuration's suspect, given its versions, newest first.

    ``reached`` contains the times of the first and the last change that the service has received.
    """
    tested = next((each for each in versions if each.changed_at <= times.cleared_at), None)

    def is_cleared(record: ConfigRecord) -> bool | None:
        if not times.cleared_at:
            return None
        return tested is not None and (record.version <= tested.version or record.md5 == tested.md5)

    # Skip each publish that left the content unchanged.
    edits = [e for e, old in itertools.zip_longest(versions, versions[1:]) if not old or old.md5 != e.md5]
    changes = [
        record
        for record in edits
        if reached[0] <= record.changed_at <= reached[1]
        and times.covers(record.changed_at, is_untested=is_cleared(record) is False)
        # Skip a first version that has been cleared.
        and not (record is versions[-1] and is_cleared(record))
    ]
    if not changes:
        return None
    suspect, current = changes[0], edits[0]
    at = current.changed_at
    # A ConfigMap or a Nacos client rolls back by publishing the earlier content again.
    is_repeated = not current.is_deleted and any(each.md5 == current.md5 for each in edits[1:])
    is_rollback = len(edits) > 1 and (is_repeated or bool(current.restored_version))
    is_repair = is_rollback and times.was_failing(at)
    if is_repair and at > times.tried_at:
        # The crash of a container that started before a rollback says nothing about the rollback.
        undone = edits[1]
        return SuspectVersion(
            undone, is_cleared(undone), is_undone=True, roll_back_to=0, earlier=[], awaits_restart=True
        )
    is_undone = is_rollback and suspect.md5 != current.md5
    if is_rollback and times.has_recovered(at, is_cleared=is_cleared(current)):
        return SuspectVersion(suspect, is_cleared(suspect), is_undone, roll_back_to=0, earlier=[])

    replaced = [] if times.was_failing(suspect.changed_at) else edits[edits.index(suspect) + 1 :][:1]
    rolled_back = _list_rolled_back(versions, worked={each.md5 for each in (tested, *replaced) if each})
    replaced_tested = is_rollback and tested is not None and edits[1].md5 == tested.md5
    if replaced_tested and not is_repair and at >= times.since - times.window:
        # The rollback may have broken a service that worked, so offer the version that it replaced.
        rolled_back.discard(edits[1].md5)
    started = {next((e.md5 for e in versions if e.changed_at <= at), None) for at in times.starts}
    earlier, seen = [], {suspect.md5, current.md5}
    for successor, record in itertools.pairwise(versions):
        if record.version < suspect.version and not record.is_deleted and record.md5 not in seen:
            seen.add(record.md5)
            earlier.append(
                EarlierVersion(
                    version=record.version,
                    seconds=successor.changed_at - record.changed_at,
                    has_started=record.md5 in started,
                    is_broken=bool(is_broken(record)),
                    is_undone=record.md5 in rolled_back,
                )
            )
    if is_cleared(suspect):
        # A cleared change is probably not the cause, so offer only versions that are known to work.
        earlier = [each for each in earlier if each.has_started]
    target = next((each.version for each in earlier if not each.is_undone and not each.is_broken), 0)
    return SuspectVersion(suspect, is_cleared(suspect), is_undone, target, earlier[:MAX_EARLIER_VERSIONS])


def _list_rolled_back(versions: Sequence[ConfigRecord], worked: Collection[str]) -> set[str]:
    """Return the hashes of rolled-back content. Content in ``worked`` is omitted if it was restored."""
    # A rollback stands in for the version that it restored, if that version has left the history.
    history = [*versions, *(each for each in versions if 0 < each.restored_version < versions[-1].version)]
    checks = [(each.md5, history) for each in versions]
    checks += ((e.md5, history[n:]) for n, e in enumerate(versions, 1) if e.md5 not in worked)
    return {md5 for md5, past in checks if find_precedent(md5, past) is Precedent.ABANDONED}


def choose_rollouts(
    events: Sequence[WorkloadEvent], times: FailureTimes, untested: Collection[str]
) -> Iterator[tuple[WorkloadEvent, bool]]:
    """Yield a workload's suspects and whether each has been undone, given its rollouts, newest first."""
    seen = set()
    for position, event in enumerate(events):
        # An undo during the failure is a remedy rather than a suspect.
        is_remedy = event.action == ROLLOUT_UNDONE and event.at > times.since
        if is_remedy or event.revision in seen:
            continue
        seen.add(event.revision)
        later = events[:position]
        successors = {event.revision} | {each.revision for each in later if each.action != ROLLOUT_UNDONE}
        if times.covers(event.at, is_untested=event.revision in untested):
            yield event, any(each.revision not in successors for each in later)


def rank_suspects(suspects: Iterable[Suspect], since: float) -> list[Suspect]:
    """Put broken content first, followed by the uncleared, the cleared, and the undone changes.

    Within each group, the changes that precede the failure come first, from the newest to the oldest.
    """

    def rank(suspect: Suspect) -> tuple[bool, bool, bool, bool, int, float]:
        change, is_cleared = suspect.change, bool(suspect.is_cleared)
        # Among uncleared changes, the undo of a rollout is the first remedy to try. A plain restart is the
        # last, because it only exposes another change.
        order = 2 if change.action == RESTARTED else int(change.kind == CONFIG or is_cleared)
        return suspect.is_undone, not change.syntax_error, is_cleared, change.at > since, order, -change.at

    return sorted(suspects, key=rank)[:MAX_SUSPECTS]

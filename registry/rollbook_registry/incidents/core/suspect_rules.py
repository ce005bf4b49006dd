"""Finds suspects in the histories of configurations and workloads, chooses remedies, and ranks suspects."""

from __future__ import annotations

import itertools
import math
import shlex
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook_common.api.timeline import RESTARTED, ROLLOUT_UNDONE, SUSPECT_SECONDS
from rollbook_common.rollouts.change import Precedent, find_precedent

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from rollbook_common.api.failures import FailingPod
    from rollbook_common.api.timeline import Suspect
    from rollbook_registry.configs.core.records import ConfigRecord
    from rollbook_registry.replication.client_reports import WorkloadEvent

MAX_SUSPECTS: Final = 100
MAX_VERSIONS: Final = 100
"""The number of recent versions to examine for each configuration."""

_REVISION_NUMBERS: Final = {
    "deployment": ("replicaset", r"{.metadata.annotations.deployment\.kubernetes\.io/revision}"),
    "statefulset": ("controllerrevision", "{.revision}"),
    "daemonset": ("controllerrevision", "{.revision}"),
}
"""For each kind that kubectl can roll back, the resource and the field that store a revision's number."""


class FailureTimes(NamedTuple):
    """The Unix times that determine which changes can explain a failure.

    Attributes:
        since: The start of the failure.
        latest: The latest time at which a pod failed. A second bad change can prolong a failure.
        ready_at: When a pod last became ready before the failure, or 0 if that is unknown.
        created_at: When the oldest failing pod was created, or 0 if no pod is failing.
    """

    since: float
    latest: float
    ready_at: float = 0.0
    created_at: float = 0.0

    def covers(self, at: float) -> bool:
        return self.since - SUSPECT_SECONDS <= at <= self.latest or self.is_untested(at)

    def is_untested(self, at: float) -> bool:
        """Return whether the failing pods are the first to start since a change.

        Many settings are read only at startup, so such a change is a suspect even if it is days old.
        """
        return 0 < self.ready_at < at <= self.created_at


class SuspectVersion(NamedTuple):
    record: ConfigRecord
    is_undone: bool = False
    roll_back_to: int = 0


def choose_version(
    versions: Sequence[ConfigRecord],
    times: FailureTimes,
    reached: tuple[float, float],
    is_broken: Callable[[ConfigRecord], object],
) -> SuspectVersion | None:
    """Return a configuration's suspect, given its versions, newest first.

    ``reached`` contains the times of the first and the last change that the service has received.
    """
    changes = [
        record
        for record, previous in itertools.zip_longest(versions, versions[1:])
        if reached[0] <= record.changed_at <= reached[1]
        and times.covers(record.changed_at)
        # Skip a publish that left the content unchanged. Also skip the first version if a pod has become
        # ready since it was published.
        and (previous.md5 != record.md5 if previous else record.changed_at > times.ready_at)
    ]
    suspect = next((each for each in changes if each.changed_at <= times.since), None)
    if suspect is None or _is_abandoned(suspect, versions):
        later = (
            each for each in changes if each.changed_at > times.since and not _is_rollback(each, versions)
        )
        suspect = next(later, suspect)
    if suspect is None:
        return None
    if _is_abandoned(suspect, versions):
        return SuspectVersion(suspect, is_undone=True)
    if _is_rollback(suspect, versions) and not is_broken(suspect):
        # The suspect is itself a rollback. Offer no remedy, because undoing it would restore the content that
        # someone rejected. If a pod has become ready since, the rollback worked and is not a suspect.
        return SuspectVersion(suspect) if suspect.changed_at > times.ready_at else None

    # Choose the version to roll back to. If the change made running pods fail, the previous version is known
    # to work. If the failing pods are the first to start since the change, any version that was published
    # after the last successful start may be at fault. The rollback then also skips those versions, but only
    # if they were published within SUSPECT_SECONDS before the suspect.
    tested_at = math.inf
    if times.is_untested(suspect.changed_at):
        tested_at = max(times.ready_at, suspect.changed_at - SUSPECT_SECONDS)
    target = 0
    for older in _list_older(suspect, versions):
        is_different = not older.is_deleted and older.md5 != suspect.md5
        if is_different and not is_broken(older) and not _is_abandoned(older, versions):
            target = older.version
            if older.changed_at <= tested_at:
                break
    return SuspectVersion(suspect, roll_back_to=target)


def _list_older(record: ConfigRecord, versions: Sequence[ConfigRecord]) -> list[ConfigRecord]:
    return [each for each in versions if each.version < record.version]


def _is_abandoned(record: ConfigRecord, versions: Sequence[ConfigRecord]) -> bool:
    if record.is_deleted:
        return not versions[0].is_deleted
    return find_precedent(record.md5, versions) is Precedent.ABANDONED


def _is_rollback(record: ConfigRecord, versions: Sequence[ConfigRecord]) -> bool:
    return find_precedent(record.md5, _list_older(record, versions)) is Precedent.SERVED


class SuspectRollout(NamedTuple):
    event: WorkloadEvent
    is_undone: bool
    command: str


def choose_rollout(
    events: Sequence[WorkloadEvent], times: FailureTimes, pods: Sequence[FailingPod]
) -> SuspectRollout | None:
    """Return a workload's suspect, given its rollouts, newest first."""
    recent = [each for each in events if times.covers(each.at)]
    # An undo during the failure is a remedy rather than a suspect.
    recent = [each for each in recent if each.action != ROLLOUT_UNDONE or each.at <= times.since]
    if not recent:
        return None
    suspect = next((each for each in recent if each.action != RESTARTED), recent[0])
    later = events[: events.index(suspect)]
    successors = {suspect.revision} | {each.revision for each in later if each.action != ROLLOUT_UNDONE}
    is_undone = any(each.revision not in successors for each in later)
    command = "" if is_undone else _make_undo_command(suspect, pods)
    return SuspectRollout(suspect, is_undone, command)


def _make_undo_command(rollout: WorkloadEvent, pods: Sequence[FailingPod]) -> str:
    def kubectl(*arguments: str) -> str:
        return shlex.join(["kubectl", *arguments, "-n", rollout.namespace])

    kind, _, name = rollout.workload.partition("/")
    if not rollout.working_revision or kind not in _REVISION_NUMBERS:
        return ""
    # A plain undo can return to another failed revision, and running it twice restores the bad one. Pods
    # carry only the hash of their revision, so the command looks up its number.
    resource, field = _REVISION_NUMBERS[kind]
    number = kubectl("get", f"{resource}/{name}-{rollout.working_revision}", f"-o=jsonpath={field}")
    command = f"{kubectl('rollout', 'undo', rollout.workload)} --to-revision=$({number})"
    # A StatefulSet does not replace a pod that is not ready, even after an undo.
    stuck = [p.name for p in pods if (p.namespace, p.name.rpartition("-")[0]) == (rollout.namespace, name)]
    if kind == "statefulset" and stuck:
        command += f" && {kubectl('delete', 'pod', *stuck)}"
    return command


def rank_suspects(suspects: Iterable[Suspect], since: float) -> list[Suspect]:
    """Put broken content first, and put last the changes that also reached healthy services.

    The remaining order is by time: backward from the start of the failure, followed by any later changes.
    """

    def rank(suspect: Suspect) -> tuple[bool, bool, bool, float]:
        change = suspect.change
        is_broken = bool(change.syntax_error) and not suspect.is_undone
        return not is_broken, suspect.reached_healthy, change.at > since, -change.at

    ranked = sorted(suspects, key=rank)[:MAX_SUSPECTS]
    # A restart only exposes an earlier change, and undoing it would leave that change in place. It is listed
    # only if there is no other lead, for example after an edit of a Secret.
    return [each for each in ranked if each.change.action != RESTARTED] or ranked

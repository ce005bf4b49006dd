"""Decides when the bridge deletes its copy of a configuration.

A copy is deleted after its original has been deleted. An outage or data loss at the source can also make the
original disappear, so each planned deletion must then pass `check_deletion`.
"""

from collections.abc import Sequence

from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import BRIDGE_SOURCE_PREFIX
from rollbook_bridge.configs.core.versions_and_steps import (
    EXPORT,
    IMPORT,
    Policy,
    Step,
    Version,
    is_exported,
    is_replaceable,
)


def plan_local_deletion(local: Version, policy: Policy) -> Step | None:
    """Plan an import for a configuration that exists only in Rollbook."""
    is_copy = local.source == policy.source
    return Step(IMPORT, "delete", detail="the original was deleted") if is_copy else None


def plan_remote_deletion(remote: Version, history: Sequence[ConfigInfo], policy: Policy) -> Step:
    """Plan an export for a configuration that exists only on the remote side."""
    is_copy = is_exported(remote, policy)
    # A registry that has lost its data has no record of a deletion.
    if is_copy and not history:
        detail = "the copy is kept, because Rollbook has no record that the original was deleted"
        return Step(EXPORT, "skip", detail=detail, reason="source_missing")
    # After a reversal, the former original counts as a copy, although it has no tag yet.
    was_detached = len(history) > 1 and not history[1].source.startswith(BRIDGE_SOURCE_PREFIX)
    is_copy = is_copy or (was_detached and any(old.source == policy.source for old in history))
    if is_copy and is_replaceable(remote, history, policy):
        return Step(EXPORT, "delete", detail="the original was deleted")
    detail = (
        "it exists only on the remote side and would be lost with it; publish the same content in Rollbook, "
        "or delete the remote configuration"
    )
    return Step(EXPORT, "skip", detail=detail, reason="remote_only")


def is_mass_deletion(missing: int, remaining: int) -> bool:
    """Return whether so many originals are missing that the source has probably lost its data."""
    return not remaining or missing > max(remaining, 10)


def check_deletion(step: Step, *, listing_error: str, is_listed: bool, may_be_lost: bool) -> Step:
    """Turn a deletion into a skip unless the remote side has confirmed it. Other steps are unchanged."""
    if step.action != "delete":
        return step
    detail = listing_error
    if step.direction == IMPORT and is_listed:
        detail = detail or "the remote side still lists the original, but does not return its content"
    elif step.direction == IMPORT and may_be_lost:
        detail = detail or "most originals are missing, so the remote side may have lost its data"
    if not detail:
        return step
    return Step(step.direction, "skip", detail=f"the copy is kept: {detail}", reason="source_missing")

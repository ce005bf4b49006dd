"""Prevents an outage or data loss at the source from being mistaken for a deletion."""

from __future__ import annotations

from rollbook_bridge.configs.core.copy_rules import IMPORT, Step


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

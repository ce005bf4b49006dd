"""Makes ``online`` undo ``offline`` for an instance that already had an override.

Taking an instance offline does not add a separate record. It edits the override that is in effect (see
``effective_overrides.py``), and overwrites its ``enabled`` flag, reason, and author. The override therefore
keeps a copy of these fields in ``online_state``. If a pod's port has overrides under several keys, ``online``
restores each of them from its own copy.

The flag must be restored because an application may have registered as disabled and then enabled itself. The
reason and the author must be restored because they determine whether the override expires and who can change
it.
"""

import msgspec

from rollbook.model.records import OnlineState, Override
from rollbook_registry.naming.reports.record_creators import has_weight_or_metadata


def save_online_state(before: Override, after: Override) -> Override:
    """Return ``after`` with the state to restore when its instance is brought back online."""
    state = _get_online_state(before)
    if (after.weight, after.metadata) != (before.weight, before.metadata):
        # This write also changes the weight or metadata. The new values remain after `online`, so save the
        # reason and the author of this write instead of the earlier ones.
        state = OnlineState(enabled=state.enabled, reason=after.reason, made_by=after.made_by)
    is_needed = after.enabled is False and (state.enabled or has_weight_or_metadata(after))
    saved = msgspec.structs.replace(state, at=after.at) if is_needed else None
    return msgspec.structs.replace(after, online_state=saved)


def restore_online_state(override: Override) -> Override | None:
    """Return the override that remains after ``online``, or ``None`` if it would have no values.

    If the override disables the instance, ``enabled`` returns to its saved value. Otherwise, there is nothing
    to restore, so ``enabled`` is cleared and the registered value applies again.
    """
    state = _get_online_state(override)
    enabled = state.enabled if override.enabled is False else None
    if not enabled and not has_weight_or_metadata(override):
        return None
    return msgspec.structs.replace(
        override,
        enabled=enabled,
        reason=state.reason,
        made_by=state.made_by,
        made_at=override.at if state.made_by else 0.0,
        online_state=None,
    )


def _get_online_state(override: Override) -> OnlineState:
    if override.enabled is False and override.online_state is not None:
        return override.online_state
    return OnlineState(enabled=override.enabled or None, reason=override.reason, made_by=override.made_by)

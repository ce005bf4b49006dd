"""Decides when the bridge deletes its copies of instances because their source is unavailable.

Normally, a copy is deleted as soon as its instance disappears from the source. If the source is unreachable
or a service is unreadable, the copies are kept for ``--keep-for``. After a reconnection to the remote side,
they are kept for up to `RESTART_GRACE`, because a restarted server is empty until its clients return.
"""

from typing import Final

RESTART_GRACE: Final = 45.0
"""How long clients have to register again with a restarted remote side. Some SDKs need over 30 seconds."""


class OutageGrace:
    """Applies ``--keep-for`` to both sides."""

    def __init__(self, keep_for: float) -> None:
        self._keep_for = keep_for
        self._local_down_since: float | None = None
        self.after_restart = min(RESTART_GRACE, keep_for)

    def record_local_state(self, now: float, *, is_down: bool) -> bool:
        """Return whether the state has changed."""
        was_down = self._local_down_since is not None
        self._local_down_since = (self._local_down_since or now) if is_down else None
        return is_down != was_down

    def has_local_expired(self, now: float) -> bool:
        return self.has_expired(self._local_down_since, now)

    def has_expired(self, down_since: float | None, now: float) -> bool:
        return down_since is not None and now - down_since >= self._keep_for

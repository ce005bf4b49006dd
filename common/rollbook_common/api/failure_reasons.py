"""The reasons that clients report when a health check or the delivery of a configuration fails."""

from typing import Final

MAX_REASON_LENGTH: Final = 300


def clean_reason(reason: str) -> str:
    """Shorten a reason and replace its control characters, because it is shown in terminals and Events."""
    if len(reason) > MAX_REASON_LENGTH:
        reason = reason[: MAX_REASON_LENGTH - 1] + "…"
    return reason if reason.isprintable() else "".join(c if c.isprintable() else " " for c in reason)

"""Decides when an outage that has already been logged should be logged again."""

import re
from typing import Final

REPEAT_INTERVAL: Final = 60.0
"""Minimum seconds between two reports of the same cause, which limits logging when errors alternate."""

# Shorter runs of letters can be part of an IPv6 address, which may differ on every attempt.
_WORD: Final = re.compile(r"[A-Za-z]{5,}")


class OutageCauses:
    """The causes that have been reported during one outage.

    Two errors have the same cause if they differ only in numbers and short words, as addresses do.
    """

    def __init__(self) -> None:
        self._reported_at: dict[frozenset[str], float] = {}
        self._latest: frozenset[str] | None = None

    def should_report(self, error: str, now: float) -> bool:
        cause = frozenset(_WORD.findall(error))
        self._reported_at = {c: at for c, at in self._reported_at.items() if now - at < REPEAT_INTERVAL}
        if cause == self._latest or cause in self._reported_at:
            return False
        self._latest = cause
        self._reported_at[cause] = now
        return True

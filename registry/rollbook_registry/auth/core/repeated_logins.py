"""Keeps the logins that the registry itself asks for from flooding the audit log.

A registry that might lose its signing key tells Nacos clients to log in every 30 seconds, because that is
their only way to recover from a restart. Such a client is audited as often as if it kept each token until it
expired.
"""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

MAX_TRACKED_LOGINS: Final = 20_000


@dataclass(slots=True)
class _AuditedLogin:
    series: str
    until: float
    repeats: int = 0


class RepeatedLogins:
    """Remembers the last audited login of each user and address. Forgetting one only causes another event."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._audited: OrderedDict[tuple[str, str], _AuditedLogin] = OrderedDict()

    def record_success(self, username: str, address: str, series: str, now: float) -> int | None:
        """Return ``None`` to omit this login, or else the number of logins omitted since the last event."""
        key = username, address
        last = self._audited.get(key)
        if last is not None and last.series == series and now < last.until:
            last.repeats += 1
            return None
        self._audited[key] = _AuditedLogin(series, now + self._interval)
        self._audited.move_to_end(key)
        if len(self._audited) > MAX_TRACKED_LOGINS:
            self._audited.popitem(last=False)
        return 0 if last is None else last.repeats

    def record_failure(self, username: str, address: str, now: float) -> None:
        """Make sure that the next success is audited, because it may be a correct guess."""
        if (last := self._audited.get((username, address))) is not None:
            last.until = now

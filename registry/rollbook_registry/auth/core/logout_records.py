"""The record kind that lists the console sessions from which a user or service account has logged out.

Sessions are not stored, so a logout has to be. A session ID starts with the time of the login, which lets the
record stay small without a cleanup task: when the list is full, its oldest ID becomes a cutoff, and every
session that started before that one is treated as ended.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import bad_value
from rollbook_registry.storage.core.record_kind import RecordKind

MAX_LISTED_SESSIONS: Final = 100

SESSION_ID: Final = re.compile(r"[0-9a-f]{28}")
_SUBJECT: Final = re.compile(r"[0-9a-f]{32}")


class Logouts(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The ended sessions of one subject: those in ``sessions``, and all up to and including ``cutoff``."""

    sessions: tuple[str, ...] = ()
    cutoff: str = ""

    def has_ended(self, session: str) -> bool:
        return session <= self.cutoff or session in self.sessions

    def with_session(self, session: str) -> Logouts:
        sessions = sorted({*self.sessions, session})
        cutoff = max((self.cutoff, *sessions[:-MAX_LISTED_SESSIONS]))
        return Logouts(sessions=tuple(sessions[-MAX_LISTED_SESSIONS:]), cutoff=cutoff)


class LogoutsChange(NamedTuple):
    subject: str
    logouts: Logouts | None


def make_session_id(now: float, random: bytes) -> str:
    """Build a session ID from the Unix time and 8 random bytes."""
    return f"{int(now * 1000):012x}{random.hex()}"


def make_subject_key(name: str) -> str:
    """Hash the name of a user or service account, which can contain characters that keys cannot."""
    return hashlib.sha256(name.encode()).hexdigest()[:32]


def _parse_subject_key(parts: list[str]) -> str:
    if not _SUBJECT.fullmatch(parts[0]):
        raise bad_value("subject", parts[0], "32 lowercase hexadecimal digits")
    return parts[0]


LOGOUTS: Final = RecordKind(
    name="logout",
    key_format="SUBJECT",
    change=LogoutsChange,
    model=Logouts,
    format_key=str,
    parse_key=_parse_subject_key,
)

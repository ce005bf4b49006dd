"""The record kind that lists the sessions from which a user or service account has logged out.

A session is valid without being stored, so a logout has to be. A session ID starts with the time of the
login, which lets the record stay small without a cleanup task: when the list is full, its oldest ID becomes a
cutoff, and every session that started before that one is treated as ended.

A command-line token from the console has the ID ``SESSION.RANDOM``. It can be revoked on its own, and it also
ends with its console session.

The record also lists a person's single sign-on logins, so that an administrator can find and end them. Each
of these sessions gets a higher ID than any in the record, so their order does not depend on the replicas'
clocks.
"""

import hashlib
import re
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import bad_value
from rollbook_registry.storage.core.record_kind import RecordKind

MAX_LISTED_SESSIONS: Final = 100

CLOCK_MARGIN: Final = 60.0
"""How far a cutoff is set in the future, in seconds.

The margin covers unrecorded logins on a replica whose clock is ahead.
"""

_TIME_DIGITS: Final = 12

SESSION_ID: Final = re.compile(r"[0-9a-f]{28}")
_SUBJECT: Final = re.compile(r"[0-9a-f]{32}")


class RecordedLogin(NamedTuple):
    """A single sign-on session. It ends at the Unix time ``expires``, or when the ``series`` changes."""

    session: str
    expires: int
    series: str


class Logouts(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The ended sessions of one subject: those in ``sessions``, and all up to and including ``cutoff``.

    Attributes:
        name: The subject's name, if a single sign-on login has ever been recorded for it.
        logins: The latest single sign-on sessions.
    """

    sessions: tuple[str, ...] = ()
    cutoff: str = ""
    name: str = ""
    logins: tuple[RecordedLogin, ...] = ()

    def has_ended(self, session: str) -> bool:
        parent = session.partition(".")[0]
        return parent <= self.cutoff or parent in self.sessions or session in self.sessions

    def with_session(self, session: str) -> Logouts:
        sessions = sorted({*self.sessions, session})
        cutoff = max((self.cutoff, *sessions[:-MAX_LISTED_SESSIONS])).partition(".")[0]
        return msgspec.structs.replace(self, sessions=tuple(sessions[-MAX_LISTED_SESSIONS:]), cutoff=cutoff)

    def make_next_session_id(self, now: float, random: bytes) -> str:
        """Return a session ID that is higher than the cutoff and every recorded login."""
        latest = max((self.cutoff, *(login.session for login in self.logins)))
        milliseconds = int(latest[:_TIME_DIGITS], 16) + 1 if SESSION_ID.fullmatch(latest) else 0
        return max(make_session_id(now, random), _format_session_id(milliseconds, random))

    def with_login(self, name: str, login: RecordedLogin, now: float) -> Logouts:
        logins = [*self._find_unexpired(now), login]
        return msgspec.structs.replace(self, name=name, logins=tuple(logins[-MAX_LISTED_SESSIONS:]))

    def with_all_ended(self, now: float) -> Logouts:
        cutoff = self.make_next_session_id(now + CLOCK_MARGIN, b"\xff" * 8)
        later = tuple(session for session in self.sessions if session > cutoff)
        return Logouts(sessions=later, cutoff=cutoff, name=self.name)

    def count_active(self, now: float, series: str) -> int:
        return sum(login.series == series for login in self._find_unexpired(now))

    def _find_unexpired(self, now: float) -> list[RecordedLogin]:
        return [login for login in self.logins if login.expires > now and not self.has_ended(login.session)]


class LogoutsChange(NamedTuple):
    subject: str
    logouts: Logouts | None


def make_session_id(now: float, random: bytes) -> str:
    """Build a session ID from the Unix time and 8 random bytes."""
    return _format_session_id(int(now * 1000), random)


def _format_session_id(milliseconds: int, random: bytes) -> str:
    return f"{milliseconds:0{_TIME_DIGITS}x}{random.hex()}"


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

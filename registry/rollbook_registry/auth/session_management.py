"""Ends all sessions of one person, and records single sign-on sessions so that they can be found.

A local user gets a new ``series``, which revokes every token, including those that belong to no console
session. A person who uses single sign-on has no user record, so the cutoff in the logout record moves
instead.
"""

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Final
lazy import difflib

import msgspec
import structlog

from rollbook.errors import Problem, bad_value
from rollbook.phrases import Phrase
from rollbook_registry.auth.core import password_rules, permissions
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.identity import EXTERNAL_PREFIX, MAX_EXTERNAL_NAME_LENGTH, ClientIdentity
from rollbook_registry.auth.core.logout_records import Logouts, LogoutsChange, RecordedLogin, make_subject_key
from rollbook_registry.auth.core.user_records import UserChange, check_username
from rollbook_registry.storage.record_service import RecordService

log = structlog.get_logger("rollbook.logins")

RECORDING_TIMEOUT: Final = 5.0
"""Seconds after which a login continues without being recorded, so that it works during a store outage."""

MAX_COMPARED_NAMES: Final = 2000
"""Limits the time spent on suggestions for a mistyped name."""

ACCEPTED_NAMES: Final = (
    f"a username, or {EXTERNAL_PREFIX}NAME for single sign-on, exactly as in the audit log's identity field"
)


def check_person_name(name: str) -> str:
    external = name.removeprefix(EXTERNAL_PREFIX)
    if external != name and 0 < len(external) <= MAX_EXTERNAL_NAME_LENGTH and external.isprintable():
        return name
    try:
        return check_username(name)
    except Problem:
        raise bad_value("name", name, ACCEPTED_NAMES) from None


def check_can_end_sessions(identity: ClientIdentity) -> None:
    permissions.check_has_administrators(identity, "users")
    permissions.check_can_manage_users(identity)


@dataclasses.dataclass(eq=False, repr=False)
class SessionService:
    """Ends people's sessions on behalf of an administrator. This works even if password logins are off."""

    _records: AuthRecords
    _record_service: RecordService
    _: dataclasses.KW_ONLY
    wall: Callable[[], float]
    random: Callable[[int], bytes]
    external_series: str

    async def start_external_session(self, name: str, *, ttl: int) -> str:
        """Record a single sign-on login, and return the ID of its session."""
        key, now, random = make_subject_key(name), self.wall(), self.random(8)
        session = self._records.logouts.get(key, Logouts()).make_next_session_id(now, random)

        def add_login(current: LogoutsChange) -> LogoutsChange:
            nonlocal session
            logouts = current.logouts or Logouts()
            session = logouts.make_next_session_id(now, random)
            login = RecordedLogin(session, int(now) + ttl, self.external_series)
            return LogoutsChange(key, logouts.with_login(name, login, now))

        try:
            async with asyncio.timeout(RECORDING_TIMEOUT):
                await self._record_service.update_record(LogoutsChange(key, None), add_login)
        except (Problem, TimeoutError) as error:
            log.warning("session_not_recorded", who=name, error=str(error) or "the store did not respond")
        return session

    def count_external_sessions(self, name: str) -> int:
        return self._records.logouts.get(make_subject_key(name), Logouts()).count_active(
            self.wall(), self.external_series
        )

    def list_external_sessions(self) -> dict[str, int]:
        """Return the number of active sessions of each person who is logged in with single sign-on."""
        self._record_service.check_records_known()
        now = self.wall()
        counts = (
            (logouts.name, logouts.count_active(now, self.external_series))
            for logouts in self._records.logouts.values()
        )
        return dict(sorted((name, count) for name, count in counts if count))

    def check_is_known(self, name: str) -> None:
        self._record_service.check_records_known()
        logouts = self._records.logouts.get(make_subject_key(name), Logouts())
        if name not in self._records.users and not logouts.name:
            raise self._make_unknown_name_error(name)

    async def end_sessions(self, name: str, *, by: ClientIdentity, force: bool = False) -> int | None:
        """Revoke a person's sessions and tokens on every replica.

        Args:
            force: Whether to accept a single sign-on name for which no login is recorded.

        Returns:
            The number of recorded sessions that were active, or ``None`` for a local user.
        """
        check_can_end_sessions(by)
        if check_person_name(name).startswith(EXTERNAL_PREFIX):
            return await self._move_cutoff(name, force=force)

        def renew_series(current: UserChange) -> UserChange:
            if current.user is None:
                raise self._make_unknown_name_error(name)
            series = self.random(password_rules.SERIES_BYTES).hex()
            return UserChange(name, msgspec.structs.replace(current.user, series=series))

        await self._record_service.update_record(UserChange(name, None), renew_series)
        return None

    async def _move_cutoff(self, name: str, *, force: bool) -> int:
        key, count = make_subject_key(name), 0

        def end_all(current: LogoutsChange) -> LogoutsChange:
            nonlocal count
            logouts, now = current.logouts or Logouts(), self.wall()
            if not logouts.name and not force:
                raise self._make_unknown_name_error(name)
            count = logouts.count_active(now, self.external_series)
            return LogoutsChange(key, logouts.with_all_ended(now))

        await self._record_service.update_record(LogoutsChange(key, None), end_all)
        return count

    def _make_unknown_name_error(self, name: str) -> Problem:
        if name.startswith(EXTERNAL_PREFIX):
            detail = Phrase(
                "no login by %(name)s is recorded, so no sessions were ended. If the audit log shows exactly "
                "this name, use --force (force=true in the API)",
                name=name,
            )
        else:
            detail = Phrase(
                "user %(name)s does not exist, so no sessions were ended. People who use single sign-on have "
                "names that start with %(prefix)s, as in the audit log's identity field",
                name=name,
                prefix=repr(EXTERNAL_PREFIX),
            )
        if similar := self._find_similar_names(name):
            detail = Phrase("%(detail)s. Similar names: %(names)s", detail=detail, names=", ".join(similar))
        return Problem("not_found", detail, field="name", accepted=ACCEPTED_NAMES)

    def _find_similar_names(self, name: str) -> list[str]:
        def simplify(name: str) -> str:
            return name.removeprefix(EXTERNAL_PREFIX).partition("@")[0].casefold()[:32]

        known = [*self.list_external_sessions(), *self._records.users][:MAX_COMPARED_NAMES]
        matches = difflib.get_close_matches(simplify(name), set(map(simplify, known)))
        return [other for match in matches for other in known if simplify(other) == match][:5]

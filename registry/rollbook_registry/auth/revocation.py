"""Closes open connections when their credentials expire or are revoked.

A request is authenticated once, but a session, a gRPC connection, a long poll, or an event stream outlives
that check. Each of them therefore holds a `CredentialWatch`. A watch is checked when its token expires, and
whenever a user, role, signing key, or logout record changes. As a result, individual messages and pushes do
not need to be checked.

Every replica checks its own copy of the records, so a store outage does not close any connections.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import structlog

from rollbook.errors import Problem
from rollbook_common.program.pacing import paced
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.auth.core.identity import ANONYMOUS_ROLES, ClientIdentity, Role
from rollbook_registry.auth.core.logout_records import LogoutsChange
from rollbook_registry.auth.core.role_records import RoleChange
from rollbook_registry.auth.core.user_records import SigningKeyChange, UserChange
from rollbook_registry.naming.containers.timer_wheel import TimerWheel
from rollbook_registry.storage.core.record_kind import RecordChange

log = structlog.get_logger("rollbook.auth")

CHECK_INTERVAL: Final = 0.5

EXPIRY_GRACE: Final = 2.0
"""Seconds that a connection stays open after its token expires, to give the client time to renew it.

Some Nacos clients renew a short-lived token at the last moment, and register only once after reconnecting.
"""

_AUTH_CHANGES: Final = (UserChange, SigningKeyChange, LogoutsChange, RoleChange)


class AccessEnd(StrEnum):
    """The reason for ending a connection, as reported to the client."""

    EXPIRED = "token expired"
    REVOKED = "credentials revoked"
    FORBIDDEN = "permission revoked"


@dataclass(slots=True, eq=False)
class CredentialWatch:
    identity: ClientIdentity
    end: Callable[[AccessEnd], None]
    is_permitted: Callable[[], bool] | None
    apply_roles: Callable[[], None] | None


class Revocations:
    """Tracks the credentials of open connections. Register `note_changes` as a record listener."""

    def __init__(self, check_identity: Callable[[ClientIdentity], None]) -> None:
        self._check_identity = check_identity
        self._watches: set[CredentialWatch] = set()
        self._timers: TimerWheel[CredentialWatch] = TimerWheel(time.monotonic(), tick=CHECK_INTERVAL)
        self._records_changed = asyncio.Event()

    def __len__(self) -> int:
        return len(self._watches)

    def is_revoked(self, identity: ClientIdentity) -> bool:
        try:
            self._check_identity(identity)
        except Problem as problem:
            return problem.code != "token_expired"
        return False

    def find_access_end(self, identity: ClientIdentity) -> AccessEnd | None:
        """Return why an identity that was authenticated earlier is no longer valid, or ``None`` if it is."""
        if self.is_revoked(identity):
            is_admin = identity.role is Role.ADMINISTRATOR
            is_demoted = is_admin and not self.is_revoked(identity._replace(role=Role.USER))
            return AccessEnd.FORBIDDEN if is_demoted else AccessEnd.REVOKED
        if identity.expires and time.time() >= identity.expires + EXPIRY_GRACE:
            return AccessEnd.EXPIRED
        return None

    def watch(
        self,
        identity: ClientIdentity,
        end: Callable[[AccessEnd], None],
        *,
        is_permitted: Callable[[], bool] | None = None,
        apply_roles: Callable[[], None] | None = None,
    ) -> CredentialWatch | None:
        """Call ``end`` once if the client loses access. Pass the result to `cancel` on disconnect.

        Args:
            is_permitted: Returns whether the client's roles still allow what the connection is doing.
            apply_roles: Applies the client's current roles to a connection that remains open.
        """
        if identity.role in ANONYMOUS_ROLES and is_permitted is None and apply_roles is None:
            return None
        watch = CredentialWatch(identity, end, is_permitted, apply_roles)
        self._watches.add(watch)
        if self.is_revoked(identity):  # the records changed after the client was authenticated
            self._timers.schedule_key(watch, time.monotonic())
        else:
            self._schedule_expiry(watch)
        return watch

    def cancel(self, watch: CredentialWatch | None) -> None:
        if watch is not None:
            self._watches.discard(watch)
            self._timers.cancel_key(watch)

    def note_changes(self, changes: Sequence[RecordChange]) -> None:
        if self._watches and any(isinstance(change, _AUTH_CHANGES) for change in changes):
            self._records_changed.set()

    async def run_checks(self) -> None:
        while True:
            await wait_for_event(self._records_changed, CHECK_INTERVAL)
            await self._check_due_watches()

    async def _check_due_watches(self) -> None:
        due = self._timers.pop_due_keys(time.monotonic())
        if self._records_changed.is_set():
            self._records_changed.clear()
            due = list(self._watches)
        async for watch in paced(due):
            try:
                if watch in self._watches:
                    self._check(watch)
            except Exception:
                # An error on one connection must not prevent the others from being checked.
                log.exception("revocation_failed", who=watch.identity.name)

    def _check(self, watch: CredentialWatch) -> None:
        reason = self.find_access_end(watch.identity)
        if reason is None and watch.is_permitted is not None and not watch.is_permitted():
            reason = AccessEnd.FORBIDDEN
        if reason is None:
            self._schedule_expiry(watch)
            if watch.apply_roles is not None:
                watch.apply_roles()
        else:
            self.cancel(watch)
            watch.end(reason)

    def _schedule_expiry(self, watch: CredentialWatch) -> None:
        if expires := watch.identity.expires:
            self._timers.schedule_key(watch, time.monotonic() + expires + EXPIRY_GRACE - time.time())

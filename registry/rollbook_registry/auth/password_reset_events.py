"""Logs the audit events for ``rollbook-records reset-password``.

The command's output does not reach the registry's log, and no registry may be running at all. The command
therefore stores the time of the reset in the user's record, in the same write as the password. The replica
that removes that time from the record logs the event, so the event appears once with any store.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from rollbook.errors import Problem
from rollbook_registry.auth.audit import audit, clean_text
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.auth.core.user_records import USERS, UserChange
from rollbook_registry.storage.core.record_kind import RecordChange
from rollbook_registry.storage.record_service import RecordService

_COMMAND: Final = ClientIdentity(Role.ADMINISTRATOR, "rollbook-records")


def audit_password_resets(record_service: RecordService, changes: Sequence[RecordChange]) -> None:
    """Log the resets that the committed records contain. Register this as a record listener."""
    for change in changes:
        if isinstance(change, UserChange) and change.user is not None and change.user.unaudited_resets:
            record_service.defer_until_store_current(
                partial(_claim_and_log, record_service, change.name, change.user.unaudited_resets),
                "password reset event",
            )


async def _claim_and_log(record_service: RecordService, username: str, seen: tuple[str, ...]) -> None:
    claimed = seen

    def claim(current: UserChange) -> UserChange | None:
        nonlocal claimed
        claimed = seen if current.user is None else current.user.unaudited_resets
        if current.user is None or not claimed:
            return None
        return UserChange(username, msgspec.structs.replace(current.user, unaudited_resets=()))

    try:
        await record_service.update_record(UserChange(username, None), claim)
    except Problem:
        pass  # log the event anyway, because a duplicate is better than a lost event
    finally:
        for at in claimed:
            audit(
                "user.write",
                identity=_COMMAND,
                address="",
                target=username,
                result="success",
                api=_COMMAND.name,
                reset_at=clean_text(at),
                changes=[{"record": f"{USERS.name}/{username}", "change": "changed", "field": "password"}],
            )

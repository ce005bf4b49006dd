"""The in-memory copy of the users, signing keys, logouts, and roles."""

from collections.abc import Sequence
from typing import Any

import msgspec

from rollbook_registry.auth.core.logout_records import LOGOUTS
from rollbook_registry.auth.core.role_records import ROLES
from rollbook_registry.auth.core.user_records import SIGNING_KEYS, USERS
from rollbook_registry.storage.core.record_kind import RecordChange, RecordKind


class AuthRecords:
    """Contains only what the store has committed. Register `apply_changes` as a record listener."""

    def __init__(self) -> None:
        self._by_change_type: dict[object, dict[Any, Any]] = {}
        self.users = self._add_kind(USERS)
        self.signing_keys = self._add_kind(SIGNING_KEYS)
        self.logouts = self._add_kind(LOGOUTS)
        self.roles = self._add_kind(ROLES)

    def _add_kind[KeyT, RecordT: msgspec.Struct](
        self, kind: RecordKind[KeyT, RecordT]
    ) -> dict[KeyT, RecordT]:
        return self._by_change_type.setdefault(kind.change, {})

    def apply_changes(self, changes: Sequence[RecordChange]) -> None:
        for change in changes:
            if (records := self._by_change_type.get(type(change))) is not None:
                key, record = change
                records.pop(key, None)
                if record is not None:
                    records[key] = record

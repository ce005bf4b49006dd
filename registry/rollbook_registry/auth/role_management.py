"""Role management for administrators.

Changes that could have no effect under the current authentication settings are rejected. Storing them would
wrongly suggest that they are being enforced.
"""

from collections.abc import Callable, Iterable, Mapping

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.phrases import Phrase, gettext_noop
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.role_records import (
    BUILT_IN_ROLES,
    MAX_ROLES,
    RoleChange,
    RoleRecord,
    check_role,
    check_role_limits,
    check_role_name,
)
from rollbook_registry.auth.core.settings import AuthSettings
from rollbook_registry.storage.record_service import RecordService

log = structlog.get_logger("rollbook.roles")


class RoleService:
    def __init__(self, settings: AuthSettings, records: AuthRecords, record_service: RecordService) -> None:
        self._accepts_users = settings.accepts_users
        self._has_service_accounts = settings.has_service_accounts
        self._records = records
        self._record_service = record_service

    def check_can_manage_roles(self, identity: ClientIdentity) -> None:
        """Raise a 401 or 403 `Problem` if access is denied, or 409 if authentication is off."""
        if not self._accepts_users:
            raise Problem(
                "conflict",
                Phrase("roles have no effect while authentication is off (--auth none)"),
                field="--auth",
                accepted="kubernetes or users, unless --nacos-auth is true",
            )
        permissions.check_has_administrators(identity, "roles")
        permissions.check_is_administrator(identity, gettext_noop("manage roles"))

    async def list_roles(self, *, by: ClientIdentity) -> Mapping[str, RoleRecord]:
        """Return all roles, sorted by name."""
        self.check_can_manage_roles(by)
        await self._wait_for_current_records()
        return dict(sorted(self._records.roles.items()))

    async def update_role(
        self, name: str, update: Callable[[RoleRecord | None], RoleRecord | None], *, by: ClientIdentity
    ) -> RoleRecord | None:
        """Create, update, or delete a role.

        ``update`` receives the current role and returns the new one. In both cases, ``None`` means that the
        role does not exist.

        Raises:
            Problem: 400 ``bad_value``, 409 ``conflict``, 429 ``limit_reached``, 503 ``store_unavailable``, or
                the errors of `check_can_manage_roles`.
        """
        self.check_can_manage_roles(by)
        check_role_name(name)
        await self._wait_for_current_records()
        result: RoleRecord | None = None

        def change(current: RoleChange) -> RoleChange | None:
            nonlocal result
            result = update(current.role)
            if result == current.role:
                return None
            if result is not None:
                self._check_role(result, current.role)
            return RoleChange(name, result)

        await self._record_service.update_record(RoleChange(name, None), change)
        log.info("role_changed", role=name, deleted=result is None, by=by.name)
        return result

    async def check_roles_exist(self, names: Iterable[str], field: str, *, by: ClientIdentity) -> None:
        roles = await self.list_roles(by=by)
        for name in names:
            if check_role_name(name, field) not in roles and name not in BUILT_IN_ROLES:
                raise Problem("not_found", Phrase("role %(name)s does not exist", name=name), field=field)

    async def set_membership(self, name: str, username: str, *, is_member: bool, by: ClientIdentity) -> None:
        """Add a user to a role or remove the user from it, preserving concurrent changes to the role."""

        def update(current: RoleRecord | None) -> RoleRecord | None:
            role = current or BUILT_IN_ROLES.get(name)
            if role is None or (username in role.users) == is_member:
                return current
            others = tuple(user for user in role.users if user != username)
            return msgspec.structs.replace(role, users=(*others, username) if is_member else others)

        await self.update_role(name, update, by=by)

    async def _wait_for_current_records(self) -> None:
        """Catch up with the store, in case another replica has just created a user or a role."""
        self._record_service.check_records_known()
        await self._record_service.confirm_current()

    def _check_role(self, role: RoleRecord, before: RoleRecord | None) -> None:
        check_role_limits(role)
        check_role(role)
        if before is None and len(self._records.roles) >= MAX_ROLES:
            raise Problem(
                "limit_reached",
                Phrase("cannot create more than %(limit)s roles", limit=MAX_ROLES),
                field="role",
            )
        known = before or RoleRecord()
        for field in ("service_accounts", "kubernetes_namespaces"):
            if getattr(role, field) != getattr(known, field) and not self._has_service_accounts:
                reason = Phrase("pods are only authenticated with --auth kubernetes")
                raise Problem(
                    "conflict",
                    Phrase("%(field)s would have no effect: %(reason)s", field=field, reason=reason),
                    field=field,
                    accepted=Phrase("unset or an empty list"),
                )
        for n, user in enumerate(role.users):
            if user not in self._records.users and user not in known.users:
                raise Problem(
                    "conflict",
                    Phrase("user %(user)s does not exist", user=user),
                    field=f"users[{n}]",
                    accepted=Phrase("the name of an existing user (create the user first)"),
                )


async def remove_user_from_roles(username: str, records: AuthRecords, record_service: RecordService) -> None:
    """Remove a user from all roles, so that a future user with the same name does not inherit them."""

    def remove(current: RoleChange) -> RoleChange | None:
        role = current.role
        if role is None or username not in role.users:
            return None
        users = tuple(user for user in role.users if user != username)
        return RoleChange(current.name, msgspec.structs.replace(role, users=users))

    for name in [name for name, role in records.roles.items() if username in role.users]:
        await record_service.update_record(RoleChange(name, None), remove)

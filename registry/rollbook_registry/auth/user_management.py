"""Creates, changes, lists, and deletes users. For the first user, see `first_administrator`."""

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.core import password_rules, permissions
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.user_records import (
    User,
    UserChange,
    check_username,
)
from rollbook_registry.auth.first_administrator import FIRST_ADMINISTRATOR, FirstAdministrator
from rollbook_registry.auth.password_verification import PasswordChecker
from rollbook_registry.auth.role_management import remove_user_from_roles
from rollbook_registry.auth.shielded_tasks import run_to_completion
from rollbook_registry.storage.record_service import RecordService

log = structlog.get_logger("rollbook.logins")


MAX_USERS: Final = 1000


class ListedUser(NamedTuple):
    username: str
    global_admin: bool


@dataclasses.dataclass(eq=False, repr=False)
class UserService:
    """Manages the user records on behalf of a client, whose permissions it checks."""

    _records: AuthRecords
    _record_service: RecordService
    _password_checker: PasswordChecker
    _: dataclasses.KW_ONLY
    random: Callable[[int], bytes]
    login_required: bool
    accepts_users: bool
    has_configs: Callable[[], bool]

    def __post_init__(self) -> None:
        self._user_lock = asyncio.Lock()
        self.first_administrator = FirstAdministrator(
            self._records,
            self._password_checker,
            random=self.random,
            login_required=self.login_required,
            has_configs=self.has_configs,
            has_no_users=self.has_no_users,
            lacks_administrator=self._lacks_administrator,
            create_first_user=lambda name, password: self._run_user_change(
                lambda: self._create_first_user(name, password)
            ),
            set_password=lambda name, password: self._run_user_change(
                lambda: self._update_user_record(name, password, admin=None)
            ),
        )

    async def prepare_first_administrator(self, password_file: Path | None = None) -> None:
        """Create the first administrator from a password file, if there is no administrator.

        If the store is unavailable, this is deferred until it becomes available.
        """
        self.first_administrator.has_password_file = password_file is not None
        await self._record_service.run_when_store_current(
            lambda: self.first_administrator.apply_password_file(password_file), "first administrator"
        )

    async def ensure_development_administrator(self, username: str, password: str) -> bool:
        """Create the first administrator with a password of any length, if there are no users.

        An explicit ``username`` is created even if other users exist, because people often set it only after
        a first start. Return whether the administrator has this password.
        """
        data = password_rules.check_new_password(password, allows_short=True)
        user = self._records.users.get(username or FIRST_ADMINISTRATOR)
        if self.has_no_users() or (username and user is None):
            await self._create_user_record(username or FIRST_ADMINISTRATOR, data, admin=True)
            return True
        return user is not None and await self._password_checker.hasher.verify_password(data, user.password)

    async def create_user(
        self, username: str, password: str, *, by: ClientIdentity, admin: bool = False
    ) -> None:
        permissions.check_can_manage_users(by)
        self._check_can_have_users()
        check_username(username)
        data = password_rules.check_new_password(password)
        await self._run_user_change(lambda: self._create_user_record(username, data, admin=admin))
        log.info("user_created", username=username, admin=admin, by=by.name)

    async def update_user(
        self,
        username: str,
        *,
        by: ClientIdentity,
        password: str | None = None,
        admin: bool | None = None,
        ends_sessions: bool = False,
        error_field: str = "password",
    ) -> None:
        if admin is None:
            permissions.check_can_set_password(by, username)
        else:
            permissions.check_can_manage_users(by)
        check_username(username)
        data = None if password is None else password_rules.check_new_password(password, error_field)
        await self._run_user_change(
            lambda: self._update_user_record(username, data, admin=admin, ends_sessions=ends_sessions)
        )
        log.info("user_updated", username=username, password=data is not None, admin=admin, by=by.name)

    async def delete_user(self, username: str, *, by: ClientIdentity) -> bool:
        permissions.check_can_manage_users(by)
        check_username(username)
        existed = await self._run_user_change(lambda: self._delete_user_record(username))
        if existed:
            log.info("user_deleted", username=username, by=by.name)
        return existed

    def list_users(self, *, by: ClientIdentity, like: str = "") -> list[ListedUser]:
        permissions.check_can_manage_users(by)
        self._record_service.check_records_known()
        parts = (like or "*").split("*")
        return [
            ListedUser(name, user.admin)
            for name, user in sorted(self._records.users.items())
            if _matches_wildcard(name, parts)
        ]

    def check_can_manage_users(self, identity: ClientIdentity) -> None:
        """Raise a 401 or 403 `Problem` if access is denied, or 409 if authentication is off."""
        self.check_has_effect(identity)
        permissions.check_can_manage_users(identity)

    def check_has_effect(self, identity: ClientIdentity) -> None:
        self._check_can_have_users()
        permissions.check_has_administrators(identity, "users")

    def _check_can_have_users(self) -> None:
        if not self.accepts_users:
            raise Problem(
                "conflict",
                Phrase("cannot manage users while password authentication is off"),
                field="--auth",
                accepted="kubernetes or users, unless --nacos-auth is true",
            )

    def has_no_users(self) -> bool:
        return not self._records.users and self._lacks_administrator()

    def _lacks_administrator(self) -> bool:
        """Return whether the first administrator is yet to be created.

        Ordinary users can exist before that, because the operator can create them while logins are optional.
        """
        users = self._records.users
        if FIRST_ADMINISTRATOR in users or any(user.admin for user in users.values()):
            return False
        # Count unreadable user records too, so that they cannot be overwritten by a new first administrator.
        return not any(key.startswith("user/") for key in self._record_service.unreadable_keys)

    def has_user(self, username: str) -> bool:
        self._record_service.check_records_known()
        return username in self._records.users

    def is_administrator(self, username: str) -> bool:
        user = self._records.users.get(username)
        return user is not None and user.admin

    # --- user changes, serialized by a lock ----------------------------------------------------------------

    async def _create_first_user(self, username: str, password: str) -> None:
        if not self._lacks_administrator():
            raise Problem(
                "conflict",
                Phrase("users already exist; ask an administrator to create an account"),
                field="username",
            )
        await self._create_user_record(username, password_rules.check_new_password(password), admin=True)

    async def _create_user_record(self, username: str, password: bytes, *, admin: bool) -> None:
        if username in self._records.users:  # fail early, before the expensive hash
            raise _make_user_exists_error(username)
        if len(self._records.users) >= MAX_USERS:
            raise Problem(
                "limit_reached",
                Phrase("cannot create more than %(limit)s users", limit=MAX_USERS),
                field="username",
            )
        created = UserChange(username, await self._make_user_record(password, admin=admin))

        def create(current: UserChange) -> UserChange:
            if current.user is not None:
                raise _make_user_exists_error(username)
            return created

        await self._record_service.update_record(UserChange(username, None), create)

    async def _update_user_record(
        self, username: str, password: bytes | None, *, admin: bool | None, ends_sessions: bool = False
    ) -> None:
        known = self._records.users.get(username)
        if known is None:
            raise _make_unknown_user_error(username)
        renewed = None if password is None else await self._make_user_record(password, known, admin=False)

        def update(current: UserChange) -> UserChange:
            user = current.user
            if user is None:
                raise _make_unknown_user_error(username)
            if admin is False:
                self._check_not_last_administrator(username, user)
            is_admin = user.admin if admin is None else admin
            # Deployment scripts set the same password on every run. Unless the caller asks otherwise, that
            # keeps the series, so that applications stay connected.
            if renewed is not None and (ends_sessions or renewed.password != user.password):
                user = msgspec.structs.replace(user, password=renewed.password, series=renewed.series)
            return UserChange(username, msgspec.structs.replace(user, admin=is_admin))

        await self._record_service.update_record(UserChange(username, None), update)

    async def _delete_user_record(self, username: str) -> bool:
        user = self._records.users.get(username)
        if user is None and f"user/{username}" not in self._record_service.unreadable_keys:
            return False
        if user is not None:
            self._check_not_last_administrator(username, user)
        await remove_user_from_roles(username, self._records, self._record_service)
        deleted = UserChange(username, None)
        await self._record_service.update_record(deleted, lambda _: deleted)
        self._password_checker.forget_user(username)
        return True

    async def _make_user_record(self, password: bytes, known: User | None = None, *, admin: bool) -> User:
        """Return a record with a new series. If ``known`` has the same password, reuse its hash."""
        hasher = self._password_checker.hasher
        async with hasher.acquire_hashing_slot():
            if known is not None and await hasher.verify_password(password, known.password):
                hashed = known.password
            else:
                hashed = await hasher.hash_password(password)
        return User(password=hashed, series=self.random(password_rules.SERIES_BYTES).hex(), admin=admin)

    def _check_not_last_administrator(self, username: str, user: User) -> None:
        if user.admin and not any(
            other.admin for name, other in self._records.users.items() if name != username
        ):
            raise Problem(
                "conflict",
                Phrase(
                    "cannot delete or demote %(username)s, the last administrator; make another user an "
                    "administrator first",
                    username=username,
                ),
                field="username",
                accepted=Phrase("a user other than the last administrator"),
            )

    async def _run_user_change[T](self, change: Callable[[], Coroutine[Any, Any, T]]) -> T:
        async def change_alone() -> T:
            async with self._user_lock:
                return await change()

        return await run_to_completion(change_alone())


def _make_user_exists_error(username: str) -> Problem:
    return Problem(
        "conflict",
        Phrase("user %(username)s already exists", username=username),
        field="username",
        accepted=Phrase("a username that is not taken"),
    )


def _make_unknown_user_error(username: str) -> Problem:
    return Problem(
        "not_found",
        Phrase("user %(username)s does not exist", username=username),
        field="username",
        accepted=Phrase("the name of an existing user"),
    )


def _matches_wildcard(name: str, parts: list[str]) -> bool:
    """Match a name against a pattern that has been split at its ``*`` wildcards.

    Taking the first occurrence of each part is always correct and needs only linear time. A regular
    expression would be vulnerable to catastrophic backtracking.
    """
    if len(parts) == 1:
        return name == parts[0]
    first, *between, last = parts
    if len(name) < len(first) + len(last) or not (name.startswith(first) and name.endswith(last)):
        return False
    at, end = len(first), len(name) - len(last)
    for part in between:
        at = name.find(part, at, end)
        if at < 0:
            return False
        at += len(part)
    return True

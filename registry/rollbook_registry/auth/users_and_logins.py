"""User management, logins, and login tokens.

Users and the token signing key are durable records, so every replica can verify every token. For the rules
about tokens, see `core.login_tokens`, and for the creation of the first user, see `first_administrator`.
Password verification and rate limiting are in `password_verification`.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook_registry.auth.audit import audit, classify_status
from rollbook_registry.auth.core import password_rules, permissions
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_CLIENT,
    ClientIdentity,
    Login,
    Role,
    make_user_identity,
)
from rollbook_registry.auth.core.logout_records import (
    Logouts,
    LogoutsChange,
    make_session_id,
    make_subject_key,
)
from rollbook_registry.auth.core.nacos_token_extraction import (
    ACCEPTED_LOGIN_TOKEN,
    TOKEN_FIELD,
    make_invalid_token_error,
)
from rollbook_registry.auth.core.user_records import (
    SigningKey,
    SigningKeyChange,
    User,
    UserChange,
    check_username,
)
from rollbook_registry.auth.first_administrator import FirstAdministrator
from rollbook_registry.auth.password_verification import PasswordChecker
from rollbook_registry.auth.role_management import remove_user_from_roles

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from rollbook_registry.auth.core.auth_records import AuthRecords
    from rollbook_registry.auth.password_verification import PasswordHasher
    from rollbook_registry.storage.record_service import RecordService

log = structlog.get_logger("rollbook.logins")

T = TypeVar("T")

SIGNING_KEY_NAME: Final = "nacos-token"

SIGNING_KEY_BYTES: Final = 32

MAX_USERS: Final = 1000

TOKEN_CACHE_SIZE: Final = 20_000

CLOCK_LEEWAY: Final = 10.0
"""Tolerated clock skew between the registry and the Kubernetes API server, in seconds."""

PLACEHOLDER_TOKEN: Final = "AUTH_DISABLED"  # noqa: S105  # a placeholder, not a secret
"""Returned by every login while authentication is off, so that clients with a password keep working."""

PLACEHOLDER_TTL: Final = 11
"""Most Nacos SDKs ignore a 403 and log in again only when ``tokenTtl`` runs out, so this is how long they are
locked out after logins are turned on. With 10 or less, the Python SDKs would log in before every request."""

UNPROVEN_KEY_TTL: Final = 30
"""The ``tokenTtl`` reported to Nacos clients while a restart might lose the signing key."""


class LoginResult(NamedTuple):
    access_token: str
    token_ttl: int
    global_admin: bool
    username: str


class ListedUser(NamedTuple):
    username: str
    global_admin: bool


class LoginService:
    """Logs users in, verifies their tokens, and manages their records."""

    def __init__(
        self,
        records: AuthRecords,
        record_service: RecordService,
        hasher: PasswordHasher,
        *,
        wall: Callable[[], float],
        clock: Callable[[], float],
        random: Callable[[int], bytes],
        login_required: bool,
        ttl: float,
        max_failures: int,
        has_configs: Callable[[], bool] = lambda: False,
        is_store_local: bool = False,
    ) -> None:
        self.login_required = login_required
        self.external_series = ""
        """A digest of the single sign-on settings, or empty if off. A change revokes external tokens."""
        self._records = records
        self._record_service = record_service
        self.password_checker = PasswordChecker(
            records, hasher, clock=clock, random=random, max_failures=max_failures
        )
        self._wall = wall
        self._random = random
        self._ttl = int(ttl)
        self._is_store_local = is_store_local
        self._is_key_unproven = False
        """Whether this process created the key in its data directory, which may not be on a volume."""
        self._token_cache: OrderedDict[bytes, tuple[ClientIdentity, User | None]] = OrderedDict()
        self._user_lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self.first_administrator = FirstAdministrator(
            records,
            self.password_checker,
            random=random,
            login_required=login_required,
            has_configs=has_configs,
            has_no_users=self.has_no_users,
            create_first_user=lambda name, password: self._run_user_change(
                lambda: self._create_first_user(name, password)
            ),
            set_password=lambda name, password: self._run_user_change(
                lambda: self._update_user_record(name, password, admin=None)
            ),
        )

    async def prepare_first_administrator(self, password_file: Path | None = None) -> None:
        """Create the first administrator from a password file, if there are no users.

        If the store is unavailable, this is deferred until it becomes available.
        """
        await self._record_service.run_when_store_current(
            lambda: self.first_administrator.apply_password_file(password_file), "first administrator"
        )

    # --- authentication ----------------------------------------------------------------------------------

    async def log_in(self, username: str, password: str, *, peer: str, session: str = "") -> LoginResult:
        """Exchange a password for a token.

        Outside the console, ``token_ttl`` tells the client when to log in again, which can be long before the
        token expires.
        """
        if not self.login_required:
            return LoginResult(PLACEHOLDER_TOKEN, PLACEHOLDER_TTL, global_admin=False, username=username)
        # If the password changes during the check, the token carries the old series and is therefore invalid.
        identity = await self.verify_password(username, password, peer=peer)
        login = await self.issue_token(identity, ttl=self._ttl, session=session)
        audit("login", identity=identity, address=peer, target=username, result="success", method="password")
        if self._is_key_unproven and not session:
            return login._replace(token_ttl=min(login.token_ttl, UNPROVEN_KEY_TTL))
        return login

    async def issue_token(self, identity: ClientIdentity, *, ttl: int, session: str = "") -> LoginResult:
        """Issue a token for a user or an external identity that the caller has authenticated.

        If the identity comes from a token, the new token belongs to the same session and expires no later.
        """
        from rollbook_registry.auth.core import login_tokens  # noqa: PLC0415  # loads cryptography

        self._record_service.check_records_known()
        key = await self._run_to_completion(self._get_or_create_signing_key())
        now = int(self._wall())
        if identity.expires:
            ttl = min(ttl, int(identity.expires) - now)
        series = self.external_series if identity.is_external else identity.login.series
        identity = identity._replace(
            expires=now + ttl, login=Login(series, session or identity.login.session)
        )
        token = login_tokens.sign_login_token(identity, key)
        return LoginResult(token, ttl, identity.role is Role.ADMINISTRATOR, identity.name)

    async def verify_password(self, username: str, password: str, *, peer: str) -> ClientIdentity:
        self._check_logins_enabled()
        self._record_service.check_records_known()
        # Shield the attempt from cancellation, so that a failure counts even if the client disconnects.
        return await self._run_to_completion(self._verify_password(username, password, peer))

    async def _verify_password(self, username: str, password: str, peer: str) -> ClientIdentity:
        try:
            name, user = await self.password_checker.check_password(
                username, password_rules.normalize_password(password), peer
            )
        except Problem as problem:
            audit(
                "login",
                identity=ANONYMOUS_CLIENT,
                address=peer,
                # An unknown username may be a password that was typed into the wrong field.
                target=username if username in self._records.users else "unknown user",
                result=classify_status(problem.status),
                method="password",
            )
            raise
        return make_user_identity(name, admin=user.admin)._replace(login=Login(user.series))

    def verify_token(self, token: str) -> ClientIdentity:
        """Return the user or external identity that a login token was issued for."""
        # Key the cache by hash, so that a memory dump does not reveal valid tokens.
        hashed = hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()
        identity, user = self._token_cache.get(hashed, (None, None))
        if identity is None or self._records.users.get(identity.name) is not user:
            identity = self._decode_token(token)
            self._token_cache[hashed] = identity, self._records.users.get(identity.name)
            if len(self._token_cache) > TOKEN_CACHE_SIZE:
                self._token_cache.popitem(last=False)
        self.check_identity(identity)
        return identity

    def check_identity(self, identity: ClientIdentity) -> None:
        """Raise a 401 `Problem` if an identity of any kind has expired or been revoked.

        This takes a few dictionary lookups, so open connections can call it as often as they need to.
        """
        series, session, key = identity.login
        if key is not None:
            current = self._records.signing_keys.get(SIGNING_KEY_NAME)
            if key is not current and key != current:
                raise make_invalid_token_error("the signing key was replaced; log in again")
        if identity.is_external:
            if not series or series != self.external_series:
                raise make_invalid_token_error("the single sign-on settings have changed; log in again")
        elif series:
            user = self._records.users.get(identity.name)
            if user is None or user.series != series:
                raise make_invalid_token_error(
                    "the user was deleted or the password has changed; log in again"
                )
            if identity.role is Role.ADMINISTRATOR and not user.admin:
                raise make_invalid_token_error("the user is no longer an administrator; connect again")
        if identity.expires and self._wall() >= identity.expires + (CLOCK_LEEWAY if key is None else 0):
            raise Problem(
                "token_expired",
                "the token has expired; log in again",
                field=TOKEN_FIELD,
                accepted=ACCEPTED_LOGIN_TOKEN,
            )
        if session:
            self.check_session(identity.subject, session)

    def _decode_token(self, token: str) -> ClientIdentity:
        from rollbook_registry.auth.core import login_tokens  # noqa: PLC0415  # loads cryptography

        self._record_service.check_records_known()
        key = self._records.signing_keys.get(SIGNING_KEY_NAME)
        if key is None:
            raise make_invalid_token_error("this registry has not issued any tokens yet")
        identity = login_tokens.decode_login_token(token, key, self._records.users)
        if not identity.is_external:
            self._check_logins_enabled()
            if not identity.login.series:
                raise make_invalid_token_error("it was not issued by this registry")
        return identity

    def _check_logins_enabled(self) -> None:
        if not self.login_required:
            raise Problem(
                "unauthenticated",
                "this registry does not accept users, because password logins are off (--nacos-auth)",
                field="Authorization",
                accepted="a service account token",
                setting="--nacos-auth",
            )

    # --- console sessions --------------------------------------------------------------------------------

    def make_session_id(self) -> str:
        return make_session_id(self._wall(), self._random(8))

    def check_session(self, subject: str, session: str) -> None:
        """Raise a 401 `Problem` if the user or service account has logged out of this session."""
        logouts = self._records.logouts.get(make_subject_key(subject))
        if logouts is not None and logouts.has_ended(session):
            raise make_invalid_token_error("you have logged out of this session; log in again")

    async def end_session(self, subject: str, session: str) -> None:
        """Revoke a session on every replica. Raises `Problem` if the store is unavailable."""
        key = make_subject_key(subject)
        await self._record_service.update_record(
            LogoutsChange(key, None),
            lambda current: LogoutsChange(key, (current.logouts or Logouts()).with_session(session)),
        )

    # --- users -------------------------------------------------------------------------------------------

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
        self, username: str, *, by: ClientIdentity, password: str | None = None, admin: bool | None = None
    ) -> None:
        if admin is None:
            permissions.check_can_set_password(by, username)
        else:
            permissions.check_can_manage_users(by)
        check_username(username)
        data = None if password is None else password_rules.check_new_password(password, "newPassword")
        await self._run_user_change(lambda: self._update_user_record(username, data, admin=admin))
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
        if not self.login_required:
            raise Problem(
                "conflict",
                "cannot manage users while password authentication is off",
                field="--auth",
                accepted="users, unless --nacos-auth is true",
            )

    def has_no_users(self) -> bool:
        # Count unreadable user records too, so that they cannot be overwritten by a new first administrator.
        return not self._records.users and not any(
            key.startswith("user/") for key in self._record_service.unreadable_keys
        )

    def has_user(self, username: str) -> bool:
        self._record_service.check_records_known()
        return username in self._records.users

    def is_administrator(self, username: str) -> bool:
        user = self._records.users.get(username)
        return user is not None and user.admin

    # --- the signing key ---------------------------------------------------------------------------------

    async def _get_or_create_signing_key(self) -> SigningKey:
        known = self._records.signing_keys.get(SIGNING_KEY_NAME)
        if known is not None:
            return known
        key = SigningKey(secret=self._random(SIGNING_KEY_BYTES))

        def create(current: SigningKeyChange) -> SigningKeyChange | None:
            nonlocal key
            if current.key is None:
                self._is_key_unproven = self._is_store_local
                return SigningKeyChange(SIGNING_KEY_NAME, key)
            key = current.key  # another request or replica created the key first
            return None

        await self._record_service.update_record(SigningKeyChange(SIGNING_KEY_NAME, None), create)
        return key

    # --- user changes, serialized by a lock ----------------------------------------------------------------

    async def _create_first_user(self, username: str, password: str) -> None:
        if not self.has_no_users():
            raise Problem(
                "conflict", "users already exist; ask an administrator to create an account", field="username"
            )
        await self._create_user_record(username, password_rules.check_new_password(password), admin=True)

    async def _create_user_record(self, username: str, password: bytes, *, admin: bool) -> None:
        if username in self._records.users:  # fail early, before the expensive hash
            raise _make_user_exists_error(username)
        if len(self._records.users) >= MAX_USERS:
            raise Problem("limit_reached", f"cannot create more than {MAX_USERS} users", field="username")
        created = UserChange(username, await self._make_user_record(password, admin=admin))

        def create(current: UserChange) -> UserChange:
            if current.user is not None:
                raise _make_user_exists_error(username)
            return created

        await self._record_service.update_record(UserChange(username, None), create)

    async def _update_user_record(self, username: str, password: bytes | None, *, admin: bool | None) -> None:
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
            # Setting the same password again keeps the series, so that tokens remain valid.
            if renewed is not None and renewed.password != user.password:
                user = renewed
            return UserChange(username, msgspec.structs.replace(user, admin=is_admin))

        await self._record_service.update_record(UserChange(username, None), update)

    async def _delete_user_record(self, username: str) -> bool:
        user = self._records.users.get(username)
        if user is None and f"user/{username}" not in self._record_service.unreadable_keys:
            return False
        if user is not None:
            self._check_not_last_administrator(username, user)
        await remove_user_from_roles(username, self._records, self._record_service)
        await self._record_service.write_records(UserChange(username, None))
        self.password_checker.forget_user(username)
        return True

    async def _make_user_record(self, password: bytes, known: User | None = None, *, admin: bool) -> User:
        """Return a record with a new series. If ``known`` has the same password, reuse its hash."""
        hasher = self.password_checker.hasher
        async with hasher.acquire_hashing_slot():
            if known is not None and await hasher.verify_password(password, known.password):
                hashed = known.password
            else:
                hashed = await hasher.hash_password(password)
        return User(password=hashed, series=self._random(password_rules.SERIES_BYTES).hex(), admin=admin)

    def _check_not_last_administrator(self, username: str, user: User) -> None:
        if user.admin and not any(
            other.admin for name, other in self._records.users.items() if name != username
        ):
            raise Problem(
                "conflict",
                f"cannot delete or demote {username}, the last administrator; make another user an "
                "administrator first",
                field="username",
                accepted="a user other than the last administrator",
            )

    async def _run_user_change(self, change: Callable[[], Coroutine[Any, Any, T]]) -> T:
        async def change_alone() -> T:
            async with self._user_lock:
                return await change()

        return await self._run_to_completion(change_alone())

    async def _run_to_completion(self, coroutine: Coroutine[Any, Any, T]) -> T:
        task = asyncio.create_task(coroutine, name="login")
        self._tasks.add(task)
        task.add_done_callback(self._forget_task)
        try:
            return await asyncio.shield(task)
        finally:
            # Break the reference cycle from the task to its exception, to this frame, and back to the task.
            del task

    def _forget_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # mark the exception as retrieved, in case the client has disconnected


def _make_user_exists_error(username: str) -> Problem:
    return Problem(
        "conflict",
        f"user {username} already exists",
        field="username",
        accepted="a username that is not taken",
    )


def _make_unknown_user_error(username: str) -> Problem:
    return Problem(
        "not_found",
        f"user {username} does not exist",
        field="username",
        accepted="the name of an existing user",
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

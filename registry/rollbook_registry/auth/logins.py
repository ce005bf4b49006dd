"""Logins, login tokens, and console sessions.

Users and the token signing key are durable records, so every replica can verify every token. The token format
is in `core.login_tokens`, and password verification and rate limiting are in `password_verification`.
"""

import contextlib
import hashlib
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.audit import audit, classify_status
from rollbook_registry.auth.audit_changes import audit_update
from rollbook_registry.auth.core import login_tokens, password_rules
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_CLIENT,
    CLOCK_LEEWAY,
    ClientIdentity,
    Login,
    Role,
    make_user_identity,
)
from rollbook_registry.auth.core.login_lifetimes import PLACEHOLDER_TTL, UNPROVEN_KEY_TTL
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
from rollbook_registry.auth.core.repeated_logins import RepeatedLogins
from rollbook_registry.auth.core.user_records import (
    SigningKey,
    SigningKeyChange,
    User,
)
from rollbook_registry.auth.password_reset_events import audit_password_resets
from rollbook_registry.auth.password_verification import PasswordChecker, PasswordHasher
from rollbook_registry.auth.shielded_tasks import run_to_completion
from rollbook_registry.auth.user_management import UserService
from rollbook_registry.storage.record_service import RecordService

SIGNING_KEY_NAME: Final = "nacos-token"

SIGNING_KEY_BYTES: Final = 32

TOKEN_CACHE_SIZE: Final = 20_000

PLACEHOLDER_TOKEN: Final = "AUTH_DISABLED"  # noqa: S105  # a placeholder, not a secret
"""Returned instead of an error while logins are optional, so that clients with any password keep working."""


class LoginResult(NamedTuple):
    access_token: str
    token_ttl: int
    global_admin: bool
    username: str


class LoginService:
    """Logs users in and verifies their tokens. `users` manages the accounts."""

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
        accepts_users: bool,
        ttl: float,
        max_failures: int,
        has_configs: Callable[[], bool] = lambda: False,
        is_store_local: bool = False,
        is_data_dir_temporary: bool = False,
        external_series: str = "",
    ) -> None:
        self.login_required = login_required
        self._accepts_users = accepts_users
        self.external_series = external_series
        """A digest of the single sign-on settings, if any. Changing it revokes single sign-on tokens."""
        self._records = records
        self._record_service = record_service
        self.password_checker = PasswordChecker(
            records, hasher, clock=clock, random=random, max_failures=max_failures
        )
        self._wall = wall
        self._clock = clock
        self._random = random
        self._ttl = int(ttl)
        self._is_store_local = is_store_local
        self._may_lose_key = is_store_local and is_data_dir_temporary
        """Whether a restart might lose the signing key.

        This also becomes true when this process creates the key in a local store, because only a restart
        proves that the data directory is persistent.
        """
        self._token_cache: OrderedDict[bytes, tuple[ClientIdentity, User | None]] = OrderedDict()
        self._repeated_logins = RepeatedLogins(ttl)
        record_service.update_listeners.append(audit_update)
        record_service.listeners.append(partial(audit_password_resets, record_service))
        self.users = UserService(
            records,
            record_service,
            self.password_checker,
            random=random,
            login_required=login_required,
            accepts_users=accepts_users,
            has_configs=has_configs,
        )

    # --- authentication ----------------------------------------------------------------------------------

    async def log_in(self, username: str, password: str, *, peer: str, session: str = "") -> LoginResult:
        """Exchange a password for a token.

        Without a ``session``, ``token_ttl`` tells the client when to log in again, which can be long before
        the token expires.

        While logins are optional, a correct password still yields a real token. The client therefore keeps
        working at the moment when logins become required.
        """
        if self.login_required:
            return await self._exchange_password(username, password, peer, session)
        if username in self._records.users:
            with contextlib.suppress(Problem):
                return await self._exchange_password(username, password, peer, session)
        return LoginResult(PLACEHOLDER_TOKEN, PLACEHOLDER_TTL, global_admin=False, username=username)

    async def _exchange_password(self, username: str, password: str, peer: str, session: str) -> LoginResult:
        # If the password changes during the check, the token carries the old series and is therefore invalid.
        identity = await self.verify_password(username, password, peer=peer)
        login = await self.issue_token(identity, ttl=self._ttl, session=session)
        repeats: int | None = 0
        if self._may_lose_key and not session:
            login = login._replace(token_ttl=min(login.token_ttl, UNPROVEN_KEY_TTL))
            repeats = self._repeated_logins.record_success(
                username, peer, identity.login.series, self._clock()
            )
        if repeats is not None:
            details = {"method": "password", **({"repeats": repeats} if repeats else {})}
            audit("login", identity=identity, address=peer, target=username, result="success", **details)
        return login

    async def issue_token(self, identity: ClientIdentity, *, ttl: int, session: str = "") -> LoginResult:
        """Issue a token for a user or an external identity that the caller has authenticated.

        If the identity comes from a token, the new token belongs to the same session and expires no later.
        """
        self._record_service.check_records_known()
        key = await run_to_completion(self._get_or_create_signing_key())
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
        return await run_to_completion(self._verify_password(username, password, peer))

    async def _verify_password(self, username: str, password: str, peer: str) -> ClientIdentity:
        try:
            name, user = await self.password_checker.check_password(
                username, password_rules.normalize_password(password), peer
            )
        except Problem as problem:
            self._repeated_logins.record_failure(username, peer, self._clock())
            audit(
                "login",
                identity=ANONYMOUS_CLIENT,
                address=peer,
                target=self.password_checker.name_for_log(username),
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
                raise make_invalid_token_error(Phrase("the signing key was replaced; log in again"))
        if identity.is_external:
            if not series or series != self.external_series:
                raise make_invalid_token_error(
                    Phrase("the single sign-on settings have changed; log in again")
                )
        elif series:
            user = self._records.users.get(identity.name)
            if user is None or user.series != series:
                raise make_invalid_token_error(
                    Phrase("the user was deleted or logged out, or the password has changed; log in again")
                )
            if identity.role is Role.ADMINISTRATOR and not user.admin:
                raise make_invalid_token_error(
                    Phrase("the user is no longer an administrator; connect again")
                )
        if identity.expires and self._wall() >= identity.expires + (CLOCK_LEEWAY if key is None else 0):
            raise Problem(
                "token_expired",
                Phrase("the token has expired; log in again"),
                field=TOKEN_FIELD,
                accepted=ACCEPTED_LOGIN_TOKEN,
            )
        if session:
            self._check_session(identity.subject, session)

    def _decode_token(self, token: str) -> ClientIdentity:
        if not self.external_series:
            self._check_logins_enabled()
        self._record_service.check_records_known()
        key = self._records.signing_keys.get(SIGNING_KEY_NAME)
        if key is None:
            raise make_invalid_token_error(Phrase("this registry has not issued any tokens yet"))
        identity = login_tokens.decode_login_token(token, key, self._records.users)
        if not identity.is_external:
            self._check_logins_enabled()
            if not identity.login.series:
                raise make_invalid_token_error(Phrase("it was not issued by this registry"))
        return identity

    def _check_logins_enabled(self) -> None:
        if not self._accepts_users:
            raise Problem(
                "unauthenticated",
                "this registry does not accept users, because password logins are off (--nacos-auth)",
                field="Authorization",
                accepted="a service account token",
                setting="--nacos-auth",
            )

    # --- sessions ----------------------------------------------------------------------------------------

    def make_session_id(self) -> str:
        return make_session_id(self._wall(), self._random(8))

    def _check_session(self, subject: str, session: str) -> None:
        """Raise a 401 `Problem` if the user or service account has logged out of this session."""
        logouts = self._records.logouts.get(make_subject_key(subject))
        if logouts is not None and logouts.has_ended(session):
            raise make_invalid_token_error(Phrase("you have logged out of this session; log in again"))

    async def end_session(self, subject: str, session: str) -> None:
        """Revoke a session on every replica. Raises `Problem` if the store is unavailable."""
        key = make_subject_key(subject)
        await self._record_service.update_record(
            LogoutsChange(key, None),
            lambda current: LogoutsChange(key, (current.logouts or Logouts()).with_session(session)),
        )

    # --- the signing key ---------------------------------------------------------------------------------

    async def _get_or_create_signing_key(self) -> SigningKey:
        known = self._records.signing_keys.get(SIGNING_KEY_NAME)
        if known is not None:
            return known
        key = SigningKey(secret=self._random(SIGNING_KEY_BYTES))

        def create(current: SigningKeyChange) -> SigningKeyChange | None:
            nonlocal key
            if current.key is None:
                self._may_lose_key = self._is_store_local
                return SigningKeyChange(SIGNING_KEY_NAME, key)
            key = current.key  # another request or replica created the key first
            return None

        await self._record_service.update_record(SigningKeyChange(SIGNING_KEY_NAME, None), create)
        return key

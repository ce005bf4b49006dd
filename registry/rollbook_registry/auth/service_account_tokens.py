"""Verifies Kubernetes service account tokens (``--auth kubernetes``).

Tokens are normally verified locally, using the issuer and public keys that the API server publishes through
OpenID discovery. The keys are cached on disk, so a registry that restarts during an API server outage can
still authenticate its clients.

If a token has an unknown key or issuer, the registry falls back to a TokenReview. Results are cached by the
hash of the token.
"""

import asyncio
import dataclasses
import hashlib
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, Protocol

import aiohttp
import jwt
import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.api_server_client import ApiServerClient, ApiServerError
from rollbook_registry.auth.core.identity import (
    CLOCK_LEEWAY,
    ClientIdentity,
    PrivilegedAccounts,
    make_identity_from_claims,
    make_identity_from_token_review,
)
from rollbook_registry.runtime.essential_tasks import stop_task

log = structlog.get_logger("rollbook.auth")

KEYS_REFRESH_INTERVAL: Final = 10.0
"""Minimum seconds between key refreshes. Tokens with an unknown key or issuer trigger a refresh."""

KEYS_MAX_AGE: Final = 3600.0
"""Seconds after which the keys are refreshed regardless, so that a removed key is no longer trusted."""

API_SERVER_TIMEOUT: Final = 5.0

MAX_ISSUERS: Final = 16
"""An API server normally has one issuer, and has several only while migrating to a new one."""

_PUBLIC_KEY_MEMBERS: Final = ("kty", "kid", "use", "alg", "n", "e", "crv", "x", "y")
"""The public members of a JSON Web Key (RFC 7518, section 6)."""

IDENTITY_CACHE_SIZE: Final = 20_000

MAX_REASON_LENGTH: Final = 256
REJECTION_TTL: Final = 30.0
"""Seconds for which a failed TokenReview is cached."""

MAX_CONCURRENT_REVIEWS: Final = 64
"""Protects the API server, because any client can trigger reviews by making up tokens."""

_ALGORITHMS: Final = ["RS256", "ES256", "ES384", "ES512", "RS384", "RS512"]


def _make_rejected_token_error(detail: str) -> Problem:
    return Problem(
        "unauthenticated", Phrase("invalid token: %(reason)s", reason=detail), field="Authorization"
    )


def _hash_token(token: str) -> bytes:
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


@dataclasses.dataclass(eq=False, repr=False)
class ServiceAccountAuthenticator:
    _api: ApiServerClient
    _: dataclasses.KW_ONLY
    audience: str
    accounts: PrivilegedAccounts
    wall: Callable[[], float]
    clock: Callable[[], float] = time.monotonic
    storage: ByteStorage | None = None

    def __post_init__(self) -> None:
        self._keys = IssuerKeys(self._api, self.storage, clock=self.clock)
        self._identities: OrderedDict[bytes, ClientIdentity] = OrderedDict()
        self._rejections: OrderedDict[bytes, tuple[str, float]] = OrderedDict()
        self._pending_reviews = 0

    async def close(self) -> None:
        await self._keys.close()

    async def authenticate_service_account(self, token: str) -> ClientIdentity:
        known = self.find_cached_identity(token)
        if known is not None:
            return known
        identity = await self._verify_service_account_token(token)
        self._identities[_hash_token(token)] = identity
        if len(self._identities) > IDENTITY_CACHE_SIZE:
            self._identities.popitem(last=False)
        return identity

    def find_cached_identity(self, token: str) -> ClientIdentity | None:
        hashed = _hash_token(token)
        known = self._identities.get(hashed)
        if known is None or (known.expires and self.wall() >= known.expires + CLOCK_LEEWAY):
            return None
        self._identities.move_to_end(hashed)
        return known

    async def _verify_service_account_token(self, token: str) -> ClientIdentity:
        try:
            kid = jwt.get_unverified_header(token).get("kid", "")
        except (jwt.InvalidTokenError, UnicodeError) as error:
            raise _make_rejected_token_error(str(error)) from None
        key = await self._keys.find_issuer_key(kid)
        if key is None:
            return await self._review_token(token)
        try:
            claims: dict[str, Any] = jwt.decode(
                token,
                key,
                algorithms=_ALGORITHMS,
                audience=self.audience,
                leeway=CLOCK_LEEWAY,
                options={"require": ["exp", "iss", "aud", "sub"]},
            )
        except jwt.ExpiredSignatureError:
            raise Problem("token_expired", Phrase("the token has expired"), field="Authorization") from None
        except jwt.InvalidTokenError as error:
            raise _make_rejected_token_error(str(error)) from None
        issuer = claims["iss"]
        if issuer not in self._keys.issuers:
            # After an issuer change, the API server accepts several issuers but publishes only the one that
            # it currently signs with. A TokenReview shows whether this issuer is still accepted.
            await self._keys.refresh_issuer_keys()
            if issuer not in self._keys.issuers:
                identity = await self._review_token(token)
                await self._keys.add_issuer(issuer)
                return identity
        return make_identity_from_claims(claims, self.accounts)

    async def _review_token(self, token: str) -> ClientIdentity:
        hashed = _hash_token(token)
        why, until = self._rejections.get(hashed, ("", 0.0))
        if why and self.clock() < until:
            raise _make_rejected_token_error(why)
        if self._pending_reviews >= MAX_CONCURRENT_REVIEWS:
            raise Problem(
                "not_ready",
                f"too many token reviews in progress (limit: {MAX_CONCURRENT_REVIEWS}); try again",
            )
        self._pending_reviews += 1
        try:
            status = await self._request_token_review(token)
        finally:
            self._pending_reviews -= 1
        if not status.get("authenticated") or self.audience not in status.get("audiences", []):
            # Truncate the error, because it is cached and can quote long parts of the token.
            why = (status.get("error") or "the Kubernetes API server did not accept it")[:MAX_REASON_LENGTH]
            self._rejections[hashed] = why, self.clock() + REJECTION_TTL
            self._rejections.move_to_end(hashed)
            if len(self._rejections) > IDENTITY_CACHE_SIZE:
                self._rejections.popitem(last=False)
            raise _make_rejected_token_error(why)
        # Skipping verification is safe here, because the API server has just validated the token.
        claims = jwt.decode(token, options={"verify_signature": False})
        return make_identity_from_token_review(
            status, expires=float(claims.get("exp", 0)), accounts=self.accounts
        )

    async def _request_token_review(self, token: str) -> dict[str, Any]:
        body = {
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": {"token": token, "audiences": [self.audience]},
        }
        try:
            answer = await self._api.post(
                "/apis/authentication.k8s.io/v1/tokenreviews", body, timeout=API_SERVER_TIMEOUT
            )
        except (ApiServerError, aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
            why = str(error) or type(error).__name__
            raise Problem(
                "not_ready", f"cannot verify the token with the Kubernetes API server: {why}"
            ) from None
        status: dict[str, Any] = answer.get("status", {})
        return status


class ByteStorage(Protocol):
    def load_bytes(self) -> bytes | None: ...

    def save_bytes(self, data: bytes) -> None: ...


class _SavedIssuerKeys(msgspec.Struct, kw_only=True):
    issuers: list[str]
    keys: list[dict[str, str]]
    version: int = 1


class IssuerKeys:
    def __init__(
        self, api: ApiServerClient, storage: ByteStorage | None, *, clock: Callable[[], float]
    ) -> None:
        self._api = api
        self._storage = storage
        self._clock = clock
        self._published_keys: list[dict[str, str]] = []
        self._keys: dict[str, jwt.PyJWK] = {}
        self._refreshed_at = float("-inf")
        self._attempted_at = float("-inf")
        self._refresh_task: asyncio.Task[None] | None = None
        self.issuers: dict[str, None] = {}

    async def find_issuer_key(self, kid: str) -> jwt.PyJWK | None:
        if kid not in self._keys or self._attempted_at == float("-inf"):
            # Always refresh on first use. The keys on disk are only a fallback for an API server outage.
            await self.refresh_issuer_keys()
        elif self._clock() - self._refreshed_at > KEYS_MAX_AGE:
            self._start_refresh()
        return self._keys.get(kid)

    async def refresh_issuer_keys(self) -> None:
        self._start_refresh()
        if self._refresh_task is not None:
            await asyncio.shield(self._refresh_task)

    async def add_issuer(self, issuer: str) -> None:
        if issuer not in self.issuers and len(self.issuers) < MAX_ISSUERS:
            self.issuers[issuer] = None
            await self._save_issuer_keys()

    async def close(self) -> None:
        await stop_task(self._refresh_task)

    def _start_refresh(self) -> None:
        if self._refresh_task is None and self._clock() - self._attempted_at > KEYS_REFRESH_INTERVAL:
            self._refresh_task = asyncio.create_task(self._fetch_issuer_keys(), name="issuer keys")

    async def _fetch_issuer_keys(self) -> None:
        if self._attempted_at == float("-inf"):
            await self._load_issuer_keys()
        try:
            async with asyncio.timeout(API_SERVER_TIMEOUT):
                discovery = await self._api.get("/.well-known/openid-configuration")
                found = await self._api.get(
                    "/openid/v1/jwks", accept="application/jwk-set+json, application/json"
                )
            public = [_keep_public_members(key) for key in found["keys"]]
            issuer = str(discovery["issuer"])
        except (ApiServerError, aiohttp.ClientError, OSError, LookupError, TypeError, ValueError) as error:
            log.warning(
                "keys_unreadable",
                error=str(error) or type(error).__name__,
                effect="known keys remain valid; tokens signed with other keys require a TokenReview",
            )
        else:
            # Forget all other issuers, so that those the API server has dropped are no longer trusted. Any
            # that are still valid are rediscovered through a TokenReview.
            changed = public != self._published_keys or issuer not in self.issuers
            self._set_issuer_keys(public, [issuer])
            self._refreshed_at = self._clock()
            log.info("keys_read", issuer=issuer, keys=len(self._keys))
            if changed:
                await self._save_issuer_keys()
        finally:
            self._attempted_at = self._clock()
            self._refresh_task = None

    def _set_issuer_keys(self, public: list[dict[str, str]], issuers: list[str]) -> None:
        usable = {}
        for key in public:
            try:
                usable[key["kid"]] = jwt.PyJWK(key)
            except (jwt.PyJWTError, LookupError) as error:
                log.warning("key_unusable", kid=key.get("kid", ""), error=str(error))
        self._published_keys, self._keys, self.issuers = public, usable, dict.fromkeys(issuers)

    async def _load_issuer_keys(self) -> None:
        if self._storage is None:
            return
        try:
            data = await asyncio.to_thread(self._storage.load_bytes)
            saved = None if data is None else msgspec.json.decode(data, type=_SavedIssuerKeys)
        except (OSError, msgspec.MsgspecError, UnicodeError) as error:
            log.warning(
                "saved_keys_unreadable",
                error=str(error),
                effect="the keys will be fetched from the API server",
            )
            return
        if saved is not None:
            self._set_issuer_keys(saved.keys, saved.issuers[:MAX_ISSUERS])

    async def _save_issuer_keys(self) -> None:
        if self._storage is None:
            return
        data = msgspec.json.encode(_SavedIssuerKeys(issuers=list(self.issuers), keys=self._published_keys))
        try:
            await asyncio.to_thread(self._storage.save_bytes, data)
        except OSError as error:
            log.warning(
                "keys_not_saved",
                error=str(error),
                effect="the keys must be fetched from the API server again after a restart",
            )


def _keep_public_members(key: dict[str, Any]) -> dict[str, str]:
    return {name: str(key[name]) for name in _PUBLIC_KEY_MEMBERS if name in key}

"""The authorization code flow with PKCE (OpenID Connect Core 1.0, section 3.1, and RFC 7636).

Nothing is kept between requests. Logins are rare, so each one fetches the provider's metadata and keys again.
As a result, key rotation takes effect immediately, and a provider outage affects only new logins.
"""

import asyncio
import base64
import contextlib
import hashlib
from collections.abc import AsyncIterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode

import aiohttp
import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.net.tls_context import get_system_context
from rollbook_registry.auth.oidc.claims import (
    Claims,
    Person,
    describe_groups,
    find_groups,
    map_to_person,
    merge_userinfo,
    needs_userinfo,
    verify_id_token,
    wants_userinfo,
)
from rollbook_registry.auth.oidc.settings import SECURE_URL, OidcSettings, is_secure_url

log = structlog.get_logger("rollbook.logins")


TIMEOUT: Final = 10.0
"""The total time limit, in seconds, for the requests that start a login or finish it."""

USERINFO_TIMEOUT: Final = 5.0
"""The part of `TIMEOUT` after which a login continues without userinfo, if it can."""

DEFAULT_SCOPES: Final = (
    ("profile", "email", "groups"),
    ("profile", "email"),
    ("profile", "groups"),
    ("email", "groups"),
    ("groups",),
    (),
)
"""The scopes to request without ``--oidc-scopes``. Each ``invalid_scope`` error advances to the next entry.

Keycloak advertises every scope of the realm, but rejects those that are not assigned to the client, and its
error does not say which. Each entry takes two redirects, and browsers follow at most 20 in a row.
"""

MAX_RESPONSE_BYTES: Final = 1024 * 1024

MAX_CONCURRENT_LOGINS: Final = 16
"""Anyone can start a login, so this limits the connections and memory that anonymous clients can tie up."""


class LoginAttempt(NamedTuple):
    """One login, identified by a random secret that only the browser stores.

    The state, the nonce, and the PKCE verifier are derived from the secret, so any replica can finish the
    login, but only for the browser that started it.
    """

    secret: str
    redirect_url: str

    def derive(self, purpose: str) -> str:
        return _hash(f"{purpose} {self.secret}")


class _Metadata(msgspec.Struct):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None = None
    scopes_supported: list[str] | None = None
    token_endpoint_auth_methods_supported: list[str] | None = None


class _Tokens(msgspec.Struct):
    id_token: str
    access_token: str


class _KeySet(msgspec.Struct):
    keys: list[Claims]


class _ErrorResponse(msgspec.Struct):
    error: str
    error_description: str = ""


class OidcProvider:
    """A client for the provider. Its methods raise a `Problem` whose text is suitable for the login page."""

    def __init__(self, settings: OidcSettings) -> None:
        self._settings = settings
        self._make_tls_context = settings.make_oidc_tls_factory()
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_LOGINS)

    def can_request_other_scopes(self, rejections: int) -> bool:
        return not self._settings.oidc_scopes and rejections < len(DEFAULT_SCOPES)

    async def start_login(self, attempt: LoginAttempt, rejections: int = 0) -> str:
        """Return the authorization URL, given how often the provider has rejected this login's scopes."""
        async with self._connect() as http:
            metadata = await self._discover(http)
        # Dex and Okta send groups only for this scope, whereas Entra ID rejects it.
        has_groups = "groups" in (metadata.scopes_supported or ())
        scopes = self._settings.oidc_scopes or [
            scope for scope in DEFAULT_SCOPES[rejections] if has_groups or scope != "groups"
        ]
        query = {
            "response_type": "code",
            "client_id": self._settings.oidc_client_id,
            "redirect_uri": attempt.redirect_url,
            "scope": " ".join(dict.fromkeys(("openid", *scopes))),
            "state": attempt.derive("state"),
            "nonce": attempt.derive("nonce"),
            "code_challenge": _hash(attempt.derive("verifier")),
            "code_challenge_method": "S256",
        }
        endpoint = metadata.authorization_endpoint
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"

    async def finish_login(self, attempt: LoginAttempt, code: str) -> Person:
        """Redeem an authorization code and return the user. The caller must verify the OAuth ``state``."""
        settings = self._settings
        async with self._connect() as http:
            metadata = await self._discover(http)
            tokens = await _fetch(
                http, metadata.token_endpoint, _Tokens, **self._make_token_request(metadata, attempt, code)
            )
            keys = (await _fetch(http, metadata.jwks_uri, _KeySet)).keys
            claims = verify_id_token(
                tokens.id_token, keys=keys, nonce=attempt.derive("nonce"), settings=settings
            )
            if metadata.userinfo_endpoint and wants_userinfo(claims, settings.oidc_groups_claim):
                claims = await self._add_userinfo(http, metadata.userinfo_endpoint, tokens, claims)
        try:
            return map_to_person(claims, settings)
        except Problem as problem:
            groups = describe_groups(claims, settings.oidc_groups_claim)
            log.warning("single_sign_on_denied", error=problem.detail, **groups)
            raise

    async def _add_userinfo(
        self, http: aiohttp.ClientSession, url: str, tokens: _Tokens, claims: Claims
    ) -> Claims:
        """Add userinfo to the claims. AD FS always responds with 401, so do without it where possible."""
        claim, headers = self._settings.oidc_groups_claim, {"Authorization": f"Bearer {tokens.access_token}"}
        try:
            timeout = aiohttp.ClientTimeout(total=USERINFO_TIMEOUT)
            userinfo = await _fetch(http, url, Claims, headers=headers, timeout=timeout)
        except Problem as problem:
            if not needs_userinfo(claims, claim):
                log.info("userinfo_unavailable", error=problem.detail)
                return claims
            missing = claim if find_groups(claims, claim) is None else "email_verified"
            raise Problem(
                "not_ready",
                f'{problem.detail}. To log in without that endpoint, add the "{missing}" claim to the ID '
                "token, or change --oidc-groups-claim",
            ) from None
        if userinfo.get("sub") != claims["sub"]:
            raise _make_provider_error("its userinfo response describes someone else")
        return merge_userinfo(claims, userinfo)

    def _make_token_request(self, metadata: _Metadata, attempt: LoginAttempt, code: str) -> dict[str, Any]:
        client_id, secret = self._settings.oidc_client_id, self._settings.read_oidc_client_secret()
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": attempt.redirect_url,
            "code_verifier": attempt.derive("verifier"),
        }
        methods = metadata.token_endpoint_auth_methods_supported
        if methods and "client_secret_basic" not in methods:
            return {"data": form | {"client_id": client_id, "client_secret": secret}}
        # RFC 6749, section 2.3.1 requires both parts to be URL-encoded.
        credentials = f"{quote(client_id, safe='')}:{quote(secret, safe='')}".encode()
        return {"data": form, "headers": {"Authorization": f"Basic {base64.b64encode(credentials).decode()}"}}

    async def _discover(self, http: aiohttp.ClientSession) -> _Metadata:
        issuer = self._settings.oidc_issuer
        found = await _fetch(http, f"{issuer.rstrip('/')}/.well-known/openid-configuration", _Metadata)
        if found.issuer != issuer:
            raise _make_provider_error(
                f'its issuer is "{found.issuer[:200]}", but --oidc-issuer is "{issuer}"'
            )
        for url in (
            found.authorization_endpoint,
            found.token_endpoint,
            found.jwks_uri,
            found.userinfo_endpoint,
        ):
            if url is not None and not is_secure_url(url):
                raise _make_provider_error(f'its endpoint "{url[:200]}" must be {SECURE_URL}')
        return found

    @contextlib.asynccontextmanager
    async def _connect(self) -> AsyncIterator[aiohttp.ClientSession]:
        tls = get_system_context() if self._make_tls_context is None else self._make_tls_context()
        try:
            async with (
                asyncio.timeout(TIMEOUT),
                self._slots,
                # Many clusters reach the internet only through the proxy in HTTPS_PROXY.
                aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls), trust_env=True) as http,
            ):
                yield http
        except TimeoutError:
            raise _make_provider_error(f"it did not respond within {TIMEOUT:g} s") from None


async def _fetch[T](http: aiohttp.ClientSession, url: str, model: type[T], **options: Any) -> T:
    method = "POST" if "data" in options else "GET"
    body = bytearray()
    try:
        # A redirect could lead to a plaintext URL, or send the client secret elsewhere.
        async with http.request(method, url, allow_redirects=False, **options) as response:
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > MAX_RESPONSE_BYTES:
                    raise _make_provider_error(f"the response from {url} exceeds {MAX_RESPONSE_BYTES} bytes")
        if response.status == 200:  # noqa: PLR2004
            return msgspec.json.decode(body, type=model)
    except aiohttp.ClientConnectorCertificateError as error:
        raise _make_provider_error(
            f"its certificate is not trusted (see --oidc-ca-file): {error.certificate_error}"
        ) from None
    except (aiohttp.ClientConnectorError, aiohttp.ServerDisconnectedError) as error:
        raise _make_provider_error(f"cannot reach {url}: {error}") from None
    except (aiohttp.ClientError, OSError) as error:
        # The text of these errors can contain the credentials of a proxy.
        raise _make_provider_error(f"the request to {url} failed ({type(error).__name__})") from None
    except (ValueError, RecursionError) as error:
        raise _make_provider_error(f"the response from {url} is invalid: {error}") from None
    reason = f"{url} responded with status {response.status}"
    with contextlib.suppress(ValueError, RecursionError):
        failure = msgspec.json.decode(body, type=_ErrorResponse)
        reason += f": {describe_error(failure.error, failure.error_description)}"
    raise _make_provider_error(reason)


def describe_error(error: str, description: str) -> str:
    """Format an OAuth error, and name the flags to check if it points to a misconfiguration."""
    flags = {
        "invalid_client": "--oidc-client-id and --oidc-client-secret-file",
        "invalid_scope": "--oidc-scopes",
    }.get(error)
    text = f"{error[:100]} ({description[:300]})" if description else error[:100]
    return f"{text}; check {flags}" if flags else text


def _make_provider_error(reason: str) -> Problem:
    return Problem("not_ready", f"cannot log in with the identity provider: {reason}")


def _hash(text: str) -> str:
    digest = hashlib.sha256(text.encode(errors="replace")).digest()
    return base64.urlsafe_b64encode(digest, padded=False).decode()

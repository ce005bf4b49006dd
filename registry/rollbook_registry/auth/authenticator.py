"""Turns a credential into an identity. Every API and the console use the same `Authenticator`."""

import base64
import binascii
from typing import Final

from rollbook.errors import Problem
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.logins import LoginService
lazy from rollbook_registry.auth.api_server_client import ApiServerClient
lazy from rollbook_registry.auth.pod_addresses import PodAddressLookup
lazy from rollbook_registry.auth.service_account_tokens import ServiceAccountAuthenticator

ACCEPTED_CREDENTIALS: Final = (
    "'Basic' followed by NAME:PASSWORD in Base64, or 'Bearer' followed by a service account token or the "
    "accessToken from a login"
)

_LOGIN_TOKEN_PREFIX: Final = "eyJhbGciOiJI"  # noqa: S105  # not a secret
"""The Base64 form of ``{"alg":"H``. Rollbook and Nacos sign tokens with an HMAC, but Kubernetes does not."""


class Authenticator:
    """Accepts passwords, login tokens, and, with ``--auth kubernetes``, service account tokens."""

    def __init__(
        self,
        logins: LoginService,
        accounts: ServiceAccountAuthenticator | None = None,
        pod_addresses: PodAddressLookup | None = None,
        kube_api: ApiServerClient | None = None,
    ) -> None:
        self.kube_api = kube_api
        self.pod_addresses = pod_addresses
        self._logins = logins
        self._accounts = accounts
        self.reads_need_login = accounts is None

    async def authenticate(self, authorization: str, peer: str) -> ClientIdentity:
        """Return the identity for the value of an ``Authorization`` header.

        Raises:
            Problem: 401 if the credentials are invalid, or 429 or 503 if they cannot be checked right now.
        """
        scheme, credential = _split_authorization(authorization)
        if scheme == "basic":
            return await self._logins.verify_password(*_decode_basic(credential), peer=peer)
        return await self.authenticate_token(credential)

    def authenticate_from_cache(self, authorization: str) -> ClientIdentity | None:
        """Return the identity without blocking, or ``None`` if the caller has to await `authenticate`."""
        scheme, credential = _split_authorization(authorization)
        return None if scheme == "basic" else self.find_token_identity(credential)

    async def authenticate_token(self, token: str) -> ClientIdentity:
        if self._accounts is None or token.startswith(_LOGIN_TOKEN_PREFIX):
            return self._logins.verify_token(token)
        return await self._accounts.authenticate_service_account(token)

    def find_token_identity(self, token: str) -> ClientIdentity | None:
        if self._accounts is None or token.startswith(_LOGIN_TOKEN_PREFIX):
            return self._logins.verify_token(token)
        return self._accounts.find_cached_identity(token)


def _split_authorization(authorization: str) -> tuple[str, str]:
    scheme, _, credential = authorization.partition(" ")
    scheme, credential = scheme.lower(), credential.strip()
    if scheme != "basic" and (scheme != "bearer" or not credential or not credential.isascii()):
        raise _make_header_error("a valid bearer token")
    return scheme, credential


def _decode_basic(credential: str) -> tuple[str, str]:
    try:
        name, colon, password = base64.b64decode(credential, validate=True).decode().partition(":")
    except binascii.Error, ValueError:
        colon = ""
    if not colon:
        raise _make_header_error("valid Basic credentials")
    return name, password


def _make_header_error(expected: str) -> Problem:
    return Problem(
        "unauthenticated",
        f"the Authorization header does not contain {expected}",
        field="Authorization",
        accepted=ACCEPTED_CREDENTIALS,
    )

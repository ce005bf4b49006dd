"""Authenticates native API requests and sessions by their ``Authorization`` header.

This module defines the `Authenticator` protocol and its implementation for ``--auth users``. The
implementation for ``--auth kubernetes`` is in `service_account_tokens`.
"""

from __future__ import annotations

import base64
import binascii
from typing import TYPE_CHECKING, Final, Protocol

from rollbook.errors import Problem

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.auth.users_and_logins import LoginService

MAX_IDENTITY_AGE: Final = 3600.0
"""Seconds until a session must authenticate again. A deleted user's sessions can stay open this long."""

ACCEPTED_BEARER: Final = "an ASCII value of the form 'Bearer TOKEN'"
ACCEPTED_LOGIN: Final = (
    "'Basic' followed by NAME:PASSWORD in Base64, or 'Bearer' followed by the accessToken from a login"
)


class Authenticator(Protocol):
    """Determines a client's identity from its ``Authorization`` header."""

    reads_need_login: bool

    async def authenticate(self, authorization: str, peer: str) -> ClientIdentity:
        """Return the client's identity.

        Raises:
            Problem: 401 if the credentials are invalid, or 429 or 503 if they cannot be checked right now.
        """

    def authenticate_from_cache(self, authorization: str) -> ClientIdentity | None:
        """Return the identity without blocking, or ``None`` if the caller has to await `authenticate`."""


class LoginAuthenticator:
    """Accepts a username and password (Basic) or a login token (Bearer)."""

    reads_need_login = True

    def __init__(self, logins: LoginService, *, wall: Callable[[], float]) -> None:
        self._logins = logins
        self._wall = wall

    async def authenticate(self, authorization: str, peer: str) -> ClientIdentity:
        scheme, _, rest = authorization.partition(" ")
        if scheme.lower() != "basic":
            return self.authenticate_from_cache(authorization)
        try:
            name, colon, password = base64.b64decode(rest.strip(), validate=True).decode().partition(":")
        except (binascii.Error, ValueError):
            colon = ""
        if not colon:
            raise Problem(
                "unauthenticated",
                "the Authorization header does not contain valid Basic credentials",
                field="Authorization",
                accepted=ACCEPTED_LOGIN,
            )
        user = await self._logins.authenticate_password(name, password, peer=peer)
        return self._limit_expiry(user.identity)

    def authenticate_from_cache(self, authorization: str) -> ClientIdentity:
        token = parse_bearer_token(authorization, ACCEPTED_LOGIN)
        return self._limit_expiry(self._logins.authenticate_token(token).identity)

    def _limit_expiry(self, identity: ClientIdentity) -> ClientIdentity:
        return identity._replace(expires=min(identity.expires, self._wall() + MAX_IDENTITY_AGE))


def parse_bearer_token(authorization: str, accepted: str = ACCEPTED_BEARER) -> str:
    scheme, _, token = authorization.partition(" ")
    if scheme.lower() != "bearer" or not token.strip() or not token.isascii():
        raise Problem(
            "unauthenticated",
            "the Authorization header does not contain a valid bearer token",
            field="Authorization",
            accepted=accepted,
        )
    return token.strip()

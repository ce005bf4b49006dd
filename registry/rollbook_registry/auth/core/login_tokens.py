"""Signs and verifies login tokens, which are JWTs (RFC 7519) signed with HS256.

A token expires after ``--nacos-token-ttl``. It embeds its user's ``series``, which changes with the password.
Changing a password or deleting a user therefore revokes that user's tokens without the need for a revocation
list. Only a logout from the console, which ends a single session, is recorded (see `logout_records`).

Importing this module loads ``cryptography``, so it is imported lazily, only when logins are used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import jwt

from rollbook_registry.auth.core.nacos_token_extraction import make_invalid_token_error

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rollbook_registry.auth.core.user_records import User

MAX_TOKEN_LENGTH: Final = 4096

_ISSUER: Final = "rollbook/nacos"
_SERIES_CLAIM: Final = "series"


class LoginClaims(NamedTuple):
    username: str
    series: str
    expires: int
    session: str = ""
    """The ID of the console session that the token belongs to. Tokens of API clients have none."""


def issue_login_token(name: str, user: User, secret: bytes, *, now: float, ttl: int, session: str) -> str:
    return sign_login_token(LoginClaims(name, user.series, int(now) + ttl, session), secret)


def verify_login_token(token: str, secret: bytes, users: Mapping[str, User]) -> tuple[LoginClaims, User]:
    """Reject an invalid or revoked token. The caller caches the result and checks ``expires`` on each use."""
    claims = decode_login_token(token, secret)
    user = users.get(claims.username)
    if user is None or user.series != claims.series:
        raise make_invalid_token_error("the user was deleted or the password has changed; log in again")
    return claims, user


def sign_login_token(claims: LoginClaims, secret: bytes) -> str:
    payload = {"iss": _ISSUER, "sub": claims.username, "exp": claims.expires, _SERIES_CLAIM: claims.series}
    if claims.session:
        payload["sid"] = claims.session
    return jwt.encode(payload, secret, algorithm="HS256")


def decode_login_token(token: str, secret: bytes) -> LoginClaims:
    if len(token) > MAX_TOKEN_LENGTH:
        raise make_invalid_token_error(
            f"its length of {len(token)} characters exceeds the limit of {MAX_TOKEN_LENGTH}"
        )
    try:
        claims: dict[str, Any] = jwt.decode(
            token,
            secret,
            algorithms=["HS256"],
            issuer=_ISSUER,
            options={"require": ["exp", "iss", "sub"], "verify_exp": False},
        )
        return LoginClaims(
            claims["sub"], str(claims[_SERIES_CLAIM]), int(claims["exp"]), str(claims.get("sid", ""))
        )
    except (jwt.InvalidTokenError, LookupError, TypeError, ValueError) as error:
        raise make_invalid_token_error(str(error) or "it was not issued by this registry") from None

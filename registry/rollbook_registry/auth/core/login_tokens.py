"""Signs and verifies login tokens, which are JWTs (RFC 7519) signed with HS256.

Importing this module loads ``cryptography``, so it is imported lazily, only when logins are used.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import jwt

from rollbook_registry.auth.core.nacos_token_extraction import make_invalid_token_error

MAX_TOKEN_LENGTH: Final = 4096

_ISSUER: Final = "rollbook/nacos"
_SERIES_CLAIM: Final = "series"


class LoginClaims(NamedTuple):
    username: str
    series: str
    expires: int
    session: str = ""
    """The ID of the console session that the token belongs to. Tokens of API clients have none."""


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

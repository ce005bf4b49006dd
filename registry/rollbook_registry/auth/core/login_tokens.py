"""Signs and verifies login tokens, which are JWTs (RFC 7519) signed with HS256.

A token expires after ``--nacos-token-ttl``. It embeds its user's ``series``, which changes with the password.
Changing a password or deleting a user therefore revokes that user's tokens without the need for a revocation
list. Only a logout from the console, which ends a single session, is recorded (see `logout_records`).

An external identity has no record, so its token lists its roles. Such a token has an issuer of its own, which
versions without single sign-on reject.

Importing this module loads ``cryptography``, so it is imported lazily, only when logins are used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import jwt

from rollbook_registry.auth.core.identity import Login, Role, make_user_identity
from rollbook_registry.auth.core.nacos_token_extraction import make_invalid_token_error

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.auth.core.user_records import SigningKey, User

MAX_TOKEN_LENGTH: Final = 4096

_USER_ISSUER: Final = "rollbook/nacos"
_EXTERNAL_ISSUER: Final = "rollbook/external"


def sign_login_token(identity: ClientIdentity, key: SigningKey) -> str:
    claims: dict[str, Any] = {
        "iss": _USER_ISSUER,
        "sub": identity.name,
        "exp": int(identity.expires),
        "series": identity.login.series,
    }
    if identity.is_external:
        is_admin = identity.role is Role.ADMINISTRATOR
        claims.update(iss=_EXTERNAL_ISSUER, admin=is_admin, roles=identity.provider_roles)
    if identity.login.session:
        claims["sid"] = identity.login.session
    return jwt.encode(claims, key.secret, algorithm="HS256")


def decode_login_token(token: str, key: SigningKey, users: Mapping[str, User]) -> ClientIdentity:
    """Verify a token's signature. The caller must check whether the identity has expired or been revoked."""
    if len(token) > MAX_TOKEN_LENGTH:
        raise make_invalid_token_error(
            f"its length of {len(token)} characters exceeds the limit of {MAX_TOKEN_LENGTH}"
        )
    try:
        claims: dict[str, Any] = jwt.decode(
            token,
            key.secret,
            algorithms=["HS256"],
            issuer=(_USER_ISSUER, _EXTERNAL_ISSUER),
            options={"require": ["exp", "iss", "sub"], "verify_exp": False},
        )
        name, expires, series = claims["sub"], int(claims["exp"]), str(claims["series"])
        if claims["iss"] == _EXTERNAL_ISSUER:
            admin, roles = claims["admin"] is True, tuple(claims["roles"])
        else:
            admin, roles = name in users and users[name].admin, ()
    except (jwt.InvalidTokenError, LookupError, TypeError, ValueError) as error:
        raise make_invalid_token_error(str(error) or "it was not issued by this registry") from None
    # An expiry of 0 would mean that the identity never expires.
    identity = make_user_identity(name, admin=admin, expires=max(expires, 1))
    return identity._replace(login=Login(series, str(claims.get("sid", "")), key), provider_roles=roles)

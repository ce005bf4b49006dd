"""Signs and verifies login tokens, which are JWTs (RFC 7519) signed with HS256.

`login_lifetimes` states when a token expires. A token embeds its user's ``series``, which changes with the
password. Changing a password or deleting a user therefore revokes that user's tokens without the need for a
revocation list. Only a logout, which ends a single session, is recorded (see `logout_records`).

An external identity has no record, so its token lists its roles. Such a token has an issuer of its own, so
that it is never mistaken for the token of a user with the same name.

PyJWT is not used here, because it loads ``cryptography``, which occupies 10 MiB. Only the registry issues
these tokens, so the algorithm is fixed, and nothing is parsed until the signature has been verified.
"""

import base64
import hmac
import json
from collections.abc import Mapping
from typing import Any, Final

from rollbook.phrases import Phrase
from rollbook_registry.auth.core.identity import ClientIdentity, Login, Role, make_user_identity
from rollbook_registry.auth.core.nacos_token_extraction import make_invalid_token_error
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
    return _sign(_encode(json.dumps(claims, separators=(",", ":")).encode()), key)


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data, padded=False).decode()


def _sign(payload: str, key: SigningKey) -> str:
    message = _encode(b'{"alg":"HS256","typ":"JWT"}') + "." + payload
    return message + "." + _encode(hmac.digest(key.secret, message.encode(), "sha256"))


def decode_login_token(token: str, key: SigningKey, users: Mapping[str, User]) -> ClientIdentity:
    """Verify a token's signature. The caller must check whether the identity has expired or been revoked."""
    if len(token) > MAX_TOKEN_LENGTH:
        raise make_invalid_token_error(
            f"its length of {len(token)} characters exceeds the limit of {MAX_TOKEN_LENGTH}"
        )
    payload = token.partition(".")[2].partition(".")[0]
    if not token.isascii() or not hmac.compare_digest(token, _sign(payload, key)):
        raise make_invalid_token_error(Phrase("it was not signed by this registry"))
    try:
        claims = json.loads(base64.urlsafe_b64decode(payload))
        if claims["iss"] not in {_USER_ISSUER, _EXTERNAL_ISSUER} or not isinstance(claims["sub"], str):
            raise make_invalid_token_error(Phrase("its issuer or subject is invalid"))
        name, expires, series = claims["sub"], int(claims["exp"]), str(claims["series"])
        if claims["iss"] == _EXTERNAL_ISSUER:
            admin, roles = claims["admin"] is True, tuple(claims["roles"])
        else:
            admin, roles = name in users and users[name].admin, ()
    except (LookupError, TypeError, ValueError) as error:
        raise make_invalid_token_error(str(error) or "it was not issued by this registry") from None
    # An expiry of 0 would mean that the identity never expires.
    identity = make_user_identity(name, admin=admin, expires=max(expires, 1))
    return identity._replace(login=Login(series, str(claims.get("sid", "")), key), provider_roles=roles)

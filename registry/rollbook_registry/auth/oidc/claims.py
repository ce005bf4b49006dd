"""Validates ID tokens, and derives a person's name and roles from their claims."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote

import jwt

from rollbook.errors import Problem

if TYPE_CHECKING:
    from rollbook_registry.auth.oidc.settings import OidcSettings

Claims = dict[str, Any]

CLOCK_SKEW: Final = 60
MAX_NAME_LENGTH: Final = 255

_ALGORITHMS: Final = (
    "RS256",
    "RS384",
    "RS512",
    "PS256",
    "PS384",
    "PS512",
    "ES256",
    "ES384",
    "ES512",
    "EdDSA",
)


class Person(NamedTuple):
    """Someone whom the provider has authenticated.

    Attributes:
        name: For display only. Some providers let people choose it, so no permission may depend on it.
        subject: The provider's permanent ID for the person.
    """

    name: str
    subject: str
    is_administrator: bool
    roles: tuple[str, ...]


def verify_id_token(token: str, *, keys: list[Claims], nonce: str, settings: OidcSettings) -> Claims:
    """Validate an ID token (OpenID Connect Core 1.0, section 3.1.3.7) and return its claims."""
    client_id = settings.oidc_client_id
    try:
        claims = _decode(token, keys=keys, settings=settings)
    except jwt.InvalidAudienceError:
        raise _make_token_error(f"its audience is not {client_id} (--oidc-client-id)") from None
    except (jwt.PyJWTError, TypeError, ValueError) as error:
        raise _make_token_error(str(error)) from None
    if claims.get("azp", claims["aud"]) not in (client_id, [client_id]):
        raise _make_token_error(f"it was issued to a client other than {client_id} (--oidc-client-id)")
    if claims["nonce"] != nonce:
        raise _make_token_error("it belongs to a different login")
    return claims


def _decode(token: str, *, keys: list[Claims], settings: OidcSettings) -> Claims:
    header = jwt.get_unverified_header(token)
    algorithm = header.get("alg")
    if algorithm not in _ALGORITHMS:
        raise _make_token_error(f"it must be signed with one of {', '.join(_ALGORITHMS)}")
    for key in keys:
        wanted = {"use": "sig", "alg": algorithm, "kid": header.get("kid", key.get("kid"))}
        if any(key.get(name, value) != value for name, value in wanted.items()):
            continue
        # Key IDs are optional, so several keys can be candidates.
        with contextlib.suppress(jwt.InvalidSignatureError, jwt.InvalidKeyError, jwt.PyJWKError):
            return jwt.decode(
                token,
                jwt.PyJWK(key, algorithm),
                algorithms=_ALGORITHMS,
                audience=settings.oidc_client_id,
                issuer=settings.oidc_issuer,
                leeway=CLOCK_SKEW,
                options={"require": ["iss", "sub", "aud", "exp", "iat", "nonce"]},
            )
    raise _make_token_error("its signature matches none of the keys that the provider publishes")


def _make_token_error(reason: str) -> Problem:
    return Problem("forbidden", f"the identity provider's ID token was rejected: {reason}")


def find_name(claims: Claims) -> str:
    """Return the person's username or email address, or an empty string if neither is usable."""
    email = None if claims.get("email_verified") in (False, "false") else claims.get("email")
    return next(filter(_is_name, (claims.get("preferred_username"), email)), None) or ""


def _is_name(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value) <= MAX_NAME_LENGTH and value.isprintable()


def find_groups(claims: Claims, name: str) -> set[str] | None:
    """Return the person's groups, or ``None`` if the claim is missing."""
    found: object = claims
    # A claim whose name is a URL contains dots without being nested.
    for part in [name] if name in claims else name.split("."):
        found = found.get(part) if isinstance(found, dict) else None
    if isinstance(found, str):
        return {found}
    return {group for group in found if isinstance(group, str)} if isinstance(found, list) else None


def map_to_person(claims: Claims, settings: OidcSettings) -> Person:
    """Apply the group mapping. Raises a 403 `Problem` for someone who is in no mapped group."""
    name, claim = find_name(claims) or claims["sub"], settings.oidc_groups_claim
    if not _is_name(claims["sub"]):
        raise _make_token_error(f"its subject must consist of 1 to {MAX_NAME_LENGTH} printable characters")
    groups = find_groups(claims, claim)
    if groups is None:
        is_omitted = find_groups(claims, "_claim_names.groups") is not None  # Entra ID's "group overage"
        reason = (
            "the identity provider omitted the groups because there are too many; configure it to send only "
            "the groups that are assigned to this application"
            if is_omitted
            else f'the identity provider sent no "{claim}" claim (see --oidc-groups-claim and --oidc-scopes)'
        )
        raise Problem("forbidden", f"access denied for {name}: {reason}", subject=name)
    mapping = settings.oidc_roles_by_group
    roles = {role for group in groups for role in mapping.get(group, ())}
    is_administrator = not groups.isdisjoint(map(unquote, settings.oidc_administrator_groups))
    if not roles and not is_administrator:
        raise Problem(
            "forbidden",
            f"access denied for {name}: none of your groups is mapped to a role. Ask an administrator for "
            "access",
            subject=name,
        )
    return Person(name, claims["sub"], is_administrator, tuple(sorted(roles)))

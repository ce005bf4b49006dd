"""Validates ID tokens, and derives a person's name and roles from their claims."""

import contextlib
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import jwt

from rollbook.errors import Problem
from rollbook_registry.auth.audit import clean_text
from rollbook_registry.auth.core.identity import MAX_EXTERNAL_NAME_LENGTH as MAX_NAME_LENGTH
from rollbook_registry.auth.oidc.settings import OidcSettings

Claims = dict[str, Any]

CLOCK_SKEW: Final = 60
MAX_LOGGED_NAMES: Final = 100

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


def wants_userinfo(claims: Claims, groups_claim: str) -> bool:
    """Return whether userinfo could add to an ID token's claims, or report that its address is unverified."""
    name, groups = _find_name(claims), find_groups(claims, groups_claim)
    return not name or groups is None or _has_address(claims, {name, *groups})


def needs_userinfo(claims: Claims, groups_claim: str) -> bool:
    """Return whether an ID token's claims are insufficient to determine what the person can access."""
    groups = find_groups(claims, groups_claim)
    return groups is None or (_has_address(claims, groups) and claims.get("email_verified") is None)


def merge_userinfo(claims: Claims, userinfo: Claims) -> Claims:
    """Add userinfo to an ID token's claims. The address is unverified if either source says so."""
    merged = userinfo | {name: value for name, value in claims.items() if value is not None}
    return merged | {"email_verified": False} if _is_unverified(userinfo) else merged


def _is_unverified(claims: Claims) -> bool:
    """Some providers send this claim as a string. Others, such as Entra ID and AD FS, never send it."""
    value = claims.get("email_verified")
    return value is not None and str(value).lower() != "true"


def _has_address(claims: Claims, values: set[str]) -> bool:
    return not _find_addresses(claims).isdisjoint(map(str.casefold, values))


def _find_addresses(claims: Claims) -> set[str]:
    return {address.casefold() for address in find_groups(claims, "email") or ()}


def _find_unverified_addresses(claims: Claims) -> set[str]:
    """Anyone can claim these addresses, so they count as neither a name nor a group, in any claim."""
    return _find_addresses(claims) if _is_unverified(claims) else set()


def _find_name(claims: Claims, sources: tuple[str, ...] = ("preferred_username", "email")) -> str:
    """Return the first usable name among the ``sources`` claims, or an empty string if there is none."""
    unverified = _find_unverified_addresses(claims)
    names = (claims[source] for source in sources if _is_name(claims.get(source)))
    return next((name for name in names if name.casefold() not in unverified), "")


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
    name = _find_name(claims) or _find_name(claims, ("upn",)) or claims["sub"]  # AD FS sends only "upn"
    claim = settings.oidc_groups_claim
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
    mapping, unverified = settings.oidc_roles_by_group, _find_unverified_addresses(claims)
    trusted = {group for group in groups if group.casefold() not in unverified}
    roles = {role for group in trusted for role in mapping.get(group, ())}
    is_administrator = not trusted.isdisjoint(map(unquote, settings.oidc_administrator_groups))
    if not roles and not is_administrator:
        reason = (
            "none of your groups is mapped to a role. Ask an administrator for access"
            if trusted == groups
            else "the identity provider has not verified your email address. Verify it, and try again"
        )
        raise Problem("forbidden", f"access denied for {name}: {reason}", subject=name)
    return Person(name, claims["sub"], is_administrator, tuple(sorted(roles)))


def describe_groups(claims: Claims, groups_claim: str) -> dict[str, object]:
    """Return log fields that list the person's groups and the names of the claims that the provider sent."""
    groups = find_groups(claims, groups_claim) or set()
    return {
        "groups_claim": groups_claim,
        "groups": _list_for_log(groups),
        "group_count": len(groups),
        "claims": _list_for_log(set(claims)),
    }


def _list_for_log(names: set[str]) -> list[str]:
    return [clean_text(name) for name in sorted(names)[:MAX_LOGGED_NAMES]]

"""Extracts the login token from a Nacos client's request, and builds authentication errors."""

from collections.abc import Mapping
from typing import Final

from rollbook.errors import Problem
from rollbook.phrases import Phrase

TOKEN_FIELD: Final = "accessToken"  # noqa: S105  # a field name, not a secret
"""The name of the token in query strings, forms, HTTP headers, and gRPC headers."""

TOKEN_OR_AUTHORIZATION: Final = "accessToken or Authorization"  # noqa: S105  # field names, not a secret

ACCEPTED_LOGIN_TOKEN: Final = "the accessToken from a login (POST /nacos/v1/auth/users/login)"  # noqa: S105  # not a secret

# Try both spellings. HTTP/2 and some clients use lowercase header names, and gRPC headers arrive in a
# case-sensitive dict.
_TOKEN_FIELDS: Final = (TOKEN_FIELD, TOKEN_FIELD.lower())
_AUTHORIZATION_FIELDS: Final = ("Authorization", "authorization")
_BEARER_PREFIX: Final = "bearer "


def extract_access_token(*sources: Mapping[str, object]) -> str:
    """Return the request's token, or an empty string if it has none.

    As in Nacos, ``Authorization`` takes precedence over ``accessToken``, and earlier sources take precedence
    over later ones.

    Args:
        sources: The headers, query, and form. Non-string values, such as uploaded files, are ignored.
    """
    for source in sources:
        for name in _AUTHORIZATION_FIELDS:
            if name not in source:
                continue
            value = source[name]
            if isinstance(value, str) and value[: len(_BEARER_PREFIX)].lower() == _BEARER_PREFIX:
                found = value[len(_BEARER_PREFIX) :].strip()
                if found:
                    return found
    for source in sources:
        for name in _TOKEN_FIELDS:
            if name not in source:
                continue
            value = source[name]
            if isinstance(value, str) and value.strip():
                return value.strip()
    return ""


def make_invalid_token_error(reason: str | Phrase) -> Problem:
    return Problem(
        "unauthenticated",
        Phrase("invalid token: %(reason)s", reason=reason),
        field=TOKEN_FIELD,
        accepted=ACCEPTED_LOGIN_TOKEN,
    )


def make_missing_token_error() -> Problem:
    return Problem(
        "unauthenticated",
        "a login is required, but the request contains no token (--nacos-auth)",
        field=TOKEN_OR_AUTHORIZATION,
        accepted=ACCEPTED_LOGIN_TOKEN,
        setting="--nacos-auth",
    )


def format_nacos_auth_error(problem: Problem) -> str:
    """Return the message that Nacos 2.5 sends with status 403.

    Nacos clients look only at the status when deciding to log in again.
    """
    if problem.code == "token_expired":
        return "token expired!"
    if problem.code == "unauthenticated":
        return "token invalid!" if problem.field == TOKEN_FIELD else "user not found!"
    return "authorization failed!" if problem.code == "forbidden" else problem.detail

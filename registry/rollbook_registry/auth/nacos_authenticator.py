"""Finds the credential in a Nacos HTTP or gRPC request, and passes it to the `Authenticator`.

While logins are off, a credential is optional. A valid one still identifies its client, but an invalid one is
ignored, because migrated clients may still send the passwords and tokens that they used with Nacos.
"""

from collections.abc import Awaitable, Mapping

from rollbook.errors import Problem
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.core.identity import ANONYMOUS_NACOS_CLIENT, ClientIdentity
from rollbook_registry.auth.core.nacos_token_extraction import (
    TOKEN_FIELD,
    extract_access_token,
    make_missing_token_error,
)
from rollbook_registry.auth.logins import PLACEHOLDER_TOKEN, LoginService


class NacosAuthenticator:
    """Accepts a token, ``username`` and ``password`` parameters, or Basic credentials, in that order."""

    def __init__(self, logins: LoginService, authenticator: Authenticator | None) -> None:
        """``authenticator`` is ``None`` with ``--auth none``, where ``--nacos-auth`` can still be true."""
        self._logins = logins
        self._authenticator = authenticator or Authenticator(logins)

    def identify(self, headers: Mapping[str, str], peer: str) -> ClientIdentity | Awaitable[ClientIdentity]:
        """Authenticate a gRPC request, without creating a coroutine if the identity is cached."""
        return self.authenticate_from_cache(headers, {}) or self.authenticate(headers, {}, peer)

    def authenticate_from_cache(
        self, headers: Mapping[str, str], parameters: Mapping[str, object]
    ) -> ClientIdentity | None:
        """Return the identity, or ``None`` if the caller has to await `authenticate`. Never raises."""
        token = extract_access_token(headers, parameters)
        if not token or token == PLACEHOLDER_TOKEN:
            return None if self._logins.login_required else ANONYMOUS_NACOS_CLIENT
        try:
            return self._authenticator.find_token_identity(token)
        except Problem:
            return None if self._logins.login_required else ANONYMOUS_NACOS_CLIENT

    async def authenticate(
        self,
        headers: Mapping[str, str],
        parameters: Mapping[str, object],
        peer: str,
        login: tuple[str, str] | None = None,
    ) -> ClientIdentity:
        """Return the client's identity. ``login`` is the username and password from the parameters."""
        if known := self.authenticate_from_cache(headers, parameters):
            return known
        if token := extract_access_token(headers, parameters):
            try:
                return await self._authenticator.authenticate_token(token)
            except Problem as problem:
                if not self._logins.login_required:
                    return ANONYMOUS_NACOS_CLIENT
                problem.field = problem.field and TOKEN_FIELD
                raise
        if login is not None:
            return await self._logins.verify_password(*login, peer=peer)
        if basic := find_basic_credentials(headers):
            return await self._authenticator.authenticate(basic, peer)
        raise make_missing_token_error()


def find_basic_credentials(headers: Mapping[str, str]) -> str:
    """Return the ``Authorization`` header if it uses the Basic scheme, or an empty string."""
    value = headers.get("Authorization") or headers.get("authorization") or ""
    return value if value.lower().startswith("basic ") else ""

"""HTTP requests to the remote side, with failover between its addresses, and the login that gRPC shares."""

import asyncio
import math
import os
import random
import re
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from rollbook import __version__
from rollbook.errors import Problem, copy_problem
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook.net.tls_context import choose_system_context
from rollbook_common.nacos_client.remote_settings import RemoteAddress, RemoteSettings, read_credentials
from rollbook_common.net.tls import make_tls_context_factory

CONNECT_TIMEOUT: Final = 5.0
READ_TIMEOUT: Final = 10.0

LOGIN_RETRY_DELAY: Final = 5.0
"""Seconds before a rejected login is repeated, so that waiting requests cannot lock the account."""

DENIAL_GRACE: Final = 15.0
"""Seconds before a denied request can trigger another login, once a fresh token has also been denied."""

UNSUPPORTED_STATUSES: Final = {HTTPStatus.NOT_FOUND, HTTPStatus.GONE, HTTPStatus.NOT_IMPLEMENTED}
_DENIED_STATUSES: Final = {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}
_SHOWN_LENGTH: Final = 300


class HttpResponse(NamedTuple):
    url: str
    status: int
    body: bytes
    headers: Mapping[str, str]


class _Login(msgspec.Struct, rename="camel"):
    access_token: str
    token_ttl: float = 18_000


class RemoteHttpApi:
    def __init__(self, settings: RemoteSettings) -> None:
        self.working_paths: set[str] = set()
        """The paths that the server is known to support, so that their alternatives need not be tried."""
        # Start at a random address, so that the bridge's replicas tend to use different servers.
        self._addresses = random.sample(settings.remote_addresses, len(settings.remote_addresses))
        self._credentials_file = settings.remote_credentials_file
        self._tls = make_tls_context_factory(str(settings.remote_ca_file or ""), "--remote-ca-file")
        self._session: aiohttp.ClientSession | None = None
        self._login_lock = asyncio.Lock()
        self._login_failure: Problem | None = None
        self._may_be_console = False
        self._token = ""
        self._log_in_at = self._trust_token_until = -math.inf

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def try_addresses[T](self, attempt: Callable[[RemoteAddress], Awaitable[T]]) -> T:
        """Return the result from the first address that is reachable."""
        failures = []
        for address in self._addresses.copy():
            try:
                return await attempt(address)
            except Problem as problem:
                if problem.code != "registry_unreachable":
                    raise
                failures.append(problem.detail)
                self.demote_address(address)
        raise Problem("registry_unreachable", "; ".join(sorted(failures)))

    @property
    def address_advice(self) -> str:
        """What to check if the server has none of the endpoints for a request."""
        if self._may_be_console:
            return "--remote seems to be the Nacos 3 console; use the server's port, which is 8848 by default"
        return "check the port and path in --remote"

    def demote_address(self, address: RemoteAddress) -> None:
        self._addresses.sort(key=lambda other: other == address)

    async def get(self, path: str, query: Mapping[str, str | int]) -> HttpResponse:
        """Return a response that is either successful or has one of the ``UNSUPPORTED_STATUSES``."""

        async def send(token: str) -> HttpResponse:
            response = await self._send(
                "GET", path, params=query, headers={"accessToken": token} if token else {}
            )
            if response.status == HTTPStatus.OK or response.status in UNSUPPORTED_STATUSES:
                return response
            detail = self._describe_response(response)
            raise (
                self.make_denial(detail).replace(subject=path)
                if response.status in _DENIED_STATUSES
                else Problem("registry_unreachable", detail)
            )

        return await self.call_with_token(send)

    async def _send(self, method: str, path: str, **options: Any) -> HttpResponse:
        session = self._session = self._session or aiohttp.ClientSession(
            headers={"User-Agent": f"Rollbook-Bridge:v{__version__}"},
            timeout=aiohttp.ClientTimeout(total=60, connect=CONNECT_TIMEOUT, sock_read=READ_TIMEOUT),
        )

        async def attempt(address: RemoteAddress) -> HttpResponse:
            url, tls = address.url + path, self._tls() if self._tls else choose_system_context(address.url)
            try:
                # Following a redirect would send the credentials to a server that is not in --remote.
                async with session.request(method, url, ssl=tls, allow_redirects=False, **options) as sent:
                    response = HttpResponse(url, sent.status, await sent.read(), sent.headers)
            except (aiohttp.ClientError, OSError) as error:
                raise explain_connection_error(address.url, error, "--remote") from None
            # The Nacos 3 console responds to an unknown path with status 500.
            if response.status == HTTPStatus.INTERNAL_SERVER_ERROR and b"No static resource" in response.body:
                self._may_be_console = True
                return response._replace(status=HTTPStatus.NOT_FOUND)
            # Some versions of Nacos respond to a login for an unknown user with status 500.
            if response.status > HTTPStatus.NOT_IMPLEMENTED or (method, response.status) == ("GET", 500):
                raise Problem("registry_unreachable", self._describe_response(response))
            return response

        return await self.try_addresses(attempt)

    def _describe_response(self, response: HttpResponse) -> str:
        # An error page could repeat the request, so the body is never shown for a login.
        text = "" if response.url.endswith("/login") else response.body.decode(errors="replace")
        # Spring wraps the message in JSON with a timestamp, which would make every failure look new.
        text = found[1] if (found := re.search(r'"timestamp":.*?"message":"([^"]*)"', text[:1000])) else text
        return f"{response.url} responded with status {response.status}" + (
            text and f" ({self.redact(text)})"
        )

    def redact(self, text: str) -> str:
        """Prepare a message from the server for the log."""
        text = text.replace(self._token, "***") if self._token else text
        return " ".join(text[:_SHOWN_LENGTH].split())

    # --- logging in --------------------------------------------------------------------------------------

    def make_denial(self, detail: str) -> Problem:
        if self._may_be_console and not self._token:
            return Problem("forbidden", f"{detail}; {self.address_advice}")
        if self._credentials_file is None:
            return Problem("forbidden", f"{detail}; set --remote-credentials-file to log in")
        return Problem(
            "forbidden", f"{detail}; check the permissions of the user in --remote-credentials-file"
        )

    async def call_with_token[T](self, send: Callable[[str], Awaitable[T]]) -> T:
        """Send a request with the current token, and repeat it with a new token if it is denied.

        Servers report an expired or revoked token with the same code as a missing permission.
        """
        token = await self.get_token()
        try:
            return await send(token)
        except Problem as problem:
            is_trusted = token == self._token and time.monotonic() < self._trust_token_until
            if problem.code != "forbidden" or not token or is_trusted:
                raise
        if token == self._token:
            self._token, self._log_in_at = "", -math.inf
        try:
            return await send(await self.get_token())
        except Problem as problem:
            if problem.code == "forbidden":
                self._trust_token_until = time.monotonic() + DENIAL_GRACE
            raise

    async def get_token(self) -> str:
        """Return the access token, logging in if necessary. Without credentials, it is empty."""
        if self._credentials_file is None:
            return ""
        if self._token and self._login_lock.locked():
            return self._token  # it stays valid during the renewal
        async with self._login_lock:
            if time.monotonic() >= self._log_in_at:
                try:
                    login = await self._log_in(*read_credentials(self._credentials_file))
                    self._token, delay = login.access_token, max(1.0, 0.8 * login.token_ttl)
                except Problem as problem:
                    is_outage = problem.code == "registry_unreachable"
                    self._login_failure = problem if is_outage else Problem("unauthenticated", problem.detail)
                    delay = 0.1 if is_outage and not self._token else LOGIN_RETRY_DELAY
                self._log_in_at = time.monotonic() + delay
            if not self._token and self._login_failure is not None:
                raise copy_problem(self._login_failure)
            return self._token

    async def _log_in(self, name: str, password: str) -> _Login:
        for path in ("/v1/auth/users/login", "/v3/auth/user/login"):
            response = await self._send("POST", path, data={"username": name, "password": password})
            if response.status not in UNSUPPORTED_STATUSES:
                break
        try:
            return msgspec.json.decode(response.body, type=_Login, strict=False)
        except msgspec.DecodeError, UnicodeError:
            advice = "check the name and password in --remote-credentials-file"
            if response.status in UNSUPPORTED_STATUSES:
                advice = self.address_advice
            detail = f"cannot log in: {self._describe_response(response)}; {advice}"
            raise Problem("unauthenticated", detail) from None


def to_tenant(namespace: str) -> str:
    """Return the tenant for configuration requests. Nacos 2 requires an empty string for ``public``."""
    return "" if namespace == DEFAULT_NAMESPACE else namespace


def explain_connection_error(target: str, error: Exception, flags: str) -> Problem:
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", error)
    if isinstance(cause, ssl.SSLCertVerificationError):
        reason, flags = f"its certificate is not trusted ({cause.verify_message})", "--remote-ca-file"
    elif isinstance(cause, ssl.SSLError):
        reason, flags = f"the TLS handshake failed ({cause.reason})", "whether --remote should use https://"
    elif isinstance(cause, TimeoutError):
        reason = "timed out"
    elif isinstance(cause, ConnectionError) and cause.errno:
        reason = os.strerror(cause.errno)
    elif isinstance(cause, (aiohttp.ClientResponseError, aiohttp.ServerDisconnectedError)):
        reason, flags = "the server did not respond with HTTP", "the scheme and port in --remote"
    else:
        reason = getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
    return Problem("registry_unreachable", f"cannot connect to {target}: {reason}; check {flags}")

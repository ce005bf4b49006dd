"""The HTTP client that CLI commands use to call a registry or sidecar.

The client adds the credentials, namespace and group from the global options to its requests. It raises
failures as click exceptions, which click prints without a traceback. Commands that retry rely on the
distinction between :class:`UnreachableError`, which may be temporary, and :class:`RefusedError`.
"""

import base64
import contextlib
import copy
import json
import ssl
from collections.abc import Iterator
from http import HTTPStatus
from urllib.parse import urlencode, urlsplit

import click
import msgspec
lazy import aiohttp  # slower to load than the rest of the CLI, so it would delay --help and completion

from rollbook.errors import ProblemDetails
from rollbook.model.identifiers import format_url_host
from rollbook.net.http_client import HttpClient, HttpRequest, HttpResponse
from rollbook.net.registry_address import DEFAULT_HTTP_PORT, make_authorization_header
from rollbook_cli.connection.connection_errors import CHECK_PORT, LOG_IN, explain_connection_error
from rollbook_common.api.namespace_titles import NEW_NAMESPACE_HEADER

LONG_POLL_SECONDS = 30

REPLICA_TIMEOUT = 2
"""Timeout in seconds for a registry whose address came from a peer or sidecar and may be unreachable."""

_PLACEHOLDER_TOKEN = "AUTH_DISABLED"  # noqa: S105  # replaces a failed login that was optional

_UNAVAILABLE_STATUSES = (502, 503, 504)


def open_http(tls: ssl.SSLContext | bool) -> aiohttp.ClientSession:  # noqa: FBT001  # matches aiohttp's `ssl`
    """Create the HTTP session for an :class:`ApiClient`. Use it with ``async with`` so that it is closed."""
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls))


class UnreachableError(click.ClickException):
    """The server is unreachable or temporarily unavailable, so a retry may succeed.

    ``url`` is set if the server did not respond at all.
    """

    def __init__(self, cause: str, advice: str = "", *, url: str = "") -> None:
        text = f"cannot reach {url}: {cause}" if url else cause
        super().__init__(f"{text}. {advice}" if advice else text)
        self.cause = cause
        self.url = url
        self.advice = advice


class RefusedError(click.ClickException):
    """The server rejected a request. ``code`` and ``field`` come from its :class:`rollbook.Problem`."""

    def __init__(self, message: str, code: str, field: str) -> None:
        super().__init__(message)
        self.code = code
        self.field = field


@contextlib.contextmanager
def suppress_refusal(*codes: str) -> Iterator[None]:
    """Like `contextlib.suppress`, but only for a `RefusedError` with one of these codes."""
    try:
        yield
    except RefusedError as error:
        if error.code not in codes:
            raise


class _Login(msgspec.Struct, rename="camel"):
    access_token: str


class _Permissions(msgspec.Struct):
    client: str


class ApiClient(HttpClient):
    """A client for the HTTP API of one registry or sidecar.

    Args:
        address: The server's address, as ``HOST``, ``HOST:PORT`` or a URL.
        token: A token or ``NAME:PASSWORD``. If it is empty, requests are anonymous.
        server_hostname: The name to verify the server's certificate against. Defaults to the host in
            ``address``.
        is_stored: Whether the token comes from a context that ``rollbook login`` saved.
        has_chosen_namespace: Whether the namespace in ``scope`` comes from the user, not from the default.
        timeout: The time limit for each request, in seconds.
        scope: The ``namespace`` and ``group`` query parameters that are added to scoped requests.
    """

    def __init__(
        self,
        address: str,
        http: aiohttp.ClientSession,
        token: str = "",
        *,
        server_hostname: str | None = None,
        is_stored: bool = False,
        has_chosen_namespace: bool = True,
        timeout: float = LONG_POLL_SECONDS + 15,
        **scope: str,
    ) -> None:
        self._base = parse_at_option(address)
        self._http = http
        self._server_hostname = server_hostname
        self._headers = {"Authorization": make_authorization_header(token)} if token else {}
        self.token_expires = read_token_expiry(token)
        self._is_stored = is_stored
        self._timeout = timeout
        self.scope = scope
        self.has_chosen_namespace = has_chosen_namespace
        self._is_dry_run = False
        self.is_sidecar = False
        """Whether a response has identified the server as a sidecar."""
        self._stale_seconds: str | None = None
        """Age of the last response in seconds, if it came from a sidecar that had lost its registry."""

    @property
    def url(self) -> str:
        return self._base

    async def fetch_json[T](
        self, path: str, answer_type: type[T], *, query: dict[str, str] | None = None, scoped: bool = True
    ) -> T:
        return await self.send_json("GET", path, answer_type, query=query, scoped=scoped)

    async def send_json[T](
        self,
        method: str,
        path: str,
        answer_type: type[T],
        body: object = None,
        *,
        query: dict[str, str] | None = None,
        headers: dict[str, str] | None = None,
        scoped: bool = True,
    ) -> T:
        """Like :meth:`send`, but add the namespace and group if ``scoped``, and decode the response."""
        query = {**(self.scope if scoped else {}), **(query or {})}
        return self.decode(await self.send(method, path, body, query=query, headers=headers), answer_type)

    async def fetch_text(self, path: str, query: dict[str, str] | None = None) -> HttpResponse:
        return await self.send("GET", path, query={**self.scope, **(query or {})})

    async def log_in(self, username: str, password: str) -> str:
        """Exchange a password for a token. The native API accepts the tokens that the Nacos API issues."""
        fields = {"username": username, "password": password, "rollbookSession": "true"}
        form = urlencode(fields, errors="replace").encode()
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        request = HttpRequest("POST", self._base, "/nacos/v1/auth/login", {}, headers, form)
        try:
            # A redirect would send the password to another address.
            response = await self._exchange(request, allow_redirects=False)
        except (aiohttp.ClientError, OSError) as error:
            raise self._make_unreachable_error(request, "", error) from None
        if response.status == HTTPStatus.OK:
            token = self.decode(response, _Login).access_token
            if not (reason := await self._find_token_problem(username, token)):
                return token
        elif response.status == HTTPStatus.FORBIDDEN:
            reason = "incorrect username or password"
        else:
            text = response.body.decode(errors="replace").strip()[:200]
            reason = f"HTTP status {response.status}, {text!r}"
        raise click.ClickException(f"cannot log in to {self._base} as {username}: {reason}")

    async def _find_token_problem(self, username: str, token: str) -> str:
        """Return the reason why later commands would fail with a new token, or an empty string."""
        headers = {"Authorization": make_authorization_header(token)}
        is_placeholder = token == _PLACEHOLDER_TOKEN
        try:
            found = await self.send_json("GET", "/permissions", _Permissions, headers=headers, scoped=False)
        except RefusedError as error:
            if error.code != "unauthenticated":
                return ""
            if is_placeholder:
                return "incorrect username or password, or the user does not exist yet"
            return error.message
        if found.client == username or is_placeholder:
            return ""
        return "with --auth none, only the Nacos API accepts logins; start the registry with --auth users"

    @property
    def is_stale(self) -> bool:
        """Whether the last response came from a sidecar that could not reach a registry."""
        return self._stale_seconds is not None

    def warn_if_stale(self, what: str = "this list") -> None:
        if self._stale_seconds is not None:
            age = self._stale_seconds
            click.echo(f"Warning: the sidecar cannot reach a registry, so {what} is {age}s old.", err=True)

    def for_replica(self, host: str) -> ApiClient:
        """Return a client for another replica, assuming that it uses the same port and certificate."""
        parts = urlsplit(self._base)
        port = f":{parts.port}" if parts.port else ""
        name = parts.hostname if parts.scheme == "https" else None
        return ApiClient(f"{parts.scheme}://{format_url_host(host)}{port}", self._http, server_hostname=name)

    def allow_new_namespaces(self) -> None:
        """Skip the registry's check for misspelled namespaces. The caller must have checked them already."""
        self._headers[NEW_NAMESPACE_HEADER] = "true"

    def for_dry_run(self) -> ApiClient:
        """Return a client whose writes are validated but not applied. Decode their responses as ``Raw``."""
        client = copy.copy(self)
        client._is_dry_run = True  # noqa: SLF001  # the copy is also an ApiClient
        return client

    def for_scope(self, namespace: str, group: str) -> ApiClient:
        client = copy.copy(self)
        client.scope = {"namespace": namespace, "group": group}
        return client

    def for_registry(self, url: str) -> ApiClient:
        """Return a client for the registry of this sidecar, with the same scope."""
        return ApiClient(
            url, self._http, is_stored=False, has_chosen_namespace=True, timeout=self._timeout, **self.scope
        )

    async def _exchange(self, request: HttpRequest, *, allow_redirects: bool = True) -> HttpResponse:
        dry_run = {"dry_run": "true"} if self._is_dry_run and request.method != "GET" else {}
        async with self._http.request(
            request.method,
            request.url,
            params=request.query | dry_run,
            data=request.body,
            headers=self._headers | request.headers,
            timeout=aiohttp.ClientTimeout(total=self._timeout),
            server_hostname=self._server_hostname,
            allow_redirects=allow_redirects,
        ) as response:
            body = await response.read()
        if (stale := response.headers.get("X-Rollbook-Stale")) is not None:
            self.is_sidecar = True
            self._stale_seconds = response.headers.get("Age") if stale == "true" else None
        return HttpResponse(request, response.status, response.headers, body)

    def _make_unreachable_error(self, request: HttpRequest, _: str, error: Exception, /) -> Exception:
        cause, advice = explain_connection_error(request.base_url, error)
        return UnreachableError(cause, advice, url=request.base_url)

    def _make_decode_error(self, response: HttpResponse) -> Exception:
        advice = CHECK_PORT
        if response.status in _UNAVAILABLE_STATUSES:
            advice = "If this is a proxy or an ingress, check that the registry behind it is ready"
        elif response.status == HTTPStatus.BAD_REQUEST and b"https" in response.body.lower():
            advice = "The server seems to require TLS, so use an https:// address"
        return click.ClickException(
            f"unexpected response from {response.request.url}: not a Rollbook registry or sidecar "
            f"(HTTP status {response.status}). {advice}"
        )

    def _make_problem_error(self, details: ProblemDetails, status: int) -> Exception:
        text = f"{details.code}: {details.detail}"
        # An error that names a field refers to a missing object. An error without a field means that the
        # route itself is missing, which is typical of a sidecar.
        if details.code in {"not_found", "method_not_allowed"} and not details.field:
            text += f". If {self._base} is a sidecar, connect to a registry instead with --at HOST:8848"
        if details.code in {"unauthenticated", "token_expired"} and self._is_stored:
            text += ". The saved login is no longer valid; renew it with `rollbook login`"
        elif details.code == "unauthenticated":
            text += f". {LOG_IN}"
        if details.code == "tls_required":
            text += f". Connect to {self._base.replace('http://', 'https://', 1)}"
        if status in _UNAVAILABLE_STATUSES:
            return UnreachableError(text)
        return RefusedError(text, details.code, details.field)


def read_token_expiry(token: str) -> float:
    """Return a token's expiry as a Unix timestamp, or 0 if the token is not a JWT or never expires."""
    with contextlib.suppress(IndexError, ValueError, KeyError, TypeError):
        return float(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["exp"])
    return 0.0


def parse_at_option(address: str) -> str:
    """Convert the value of ``--at`` to a base URL."""
    text = address.strip()
    if "://" not in text and text.count(":") > 1 and not text.startswith("["):
        text = format_url_host(text)
    url = (text if "://" in text else f"http://{text}").rstrip("/")
    try:
        parts = urlsplit(url)
        # The check for `//` catches the typo `http//HOST`, which would otherwise parse as the host `http`.
        if parts.scheme in {"http", "https"} and parts.hostname and " " not in url and "//" not in parts.path:
            # A full URL keeps its scheme's default port, because the registry may be behind an ingress.
            if parts.port is not None or "://" in text:
                return url
            return parts._replace(netloc=f"{parts.netloc.removesuffix(':')}:{DEFAULT_HTTP_PORT}").geturl()
    except ValueError:
        pass
    raise click.UsageError(
        f"invalid --at {address!r}: must be HOST, HOST:PORT, or an http:// or https:// URL"
    )

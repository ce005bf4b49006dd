"""Browser sessions, CSRF protection, and one-time notices, all based on cookies.

The session cookie holds the same signed token that the API accepts: either a login token or a service
account token. As a result, a session works on every replica, has the same permissions as in the API, and is
revoked for the same reasons.

The only session state that the registry keeps is in the logout records. A login token contains the session
ID, so the API rejects it after a logout too. A service account token was issued by Kubernetes and stays valid
until it expires, so only the cookie that wraps it can be revoked.

Cookies are ``HttpOnly`` and ``SameSite=Strict``. In addition, every POST must include a CSRF token that is
derived from a cookie. The token also contains a nonce, which identifies one rendering of a form.
The login and logout forms must work even after another tab has replaced that cookie. These forms are
therefore also accepted without a valid token if the browser reports that they came from the console.
"""

import contextlib
import hashlib
import hmac
import re
import secrets
import time
from string.templatelib import Template
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.phrases import Phrase
from rollbook_registry.api.serving.middleware import AUTHENTICATOR_KEY
from rollbook_registry.auth.audit import AuditedRequest
from rollbook_registry.auth.core import password_rules
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, ClientIdentity, Login
from rollbook_registry.auth.core.login_lifetimes import COMMAND_LINE_TOKEN_TTL, MAX_SESSION_AGE
from rollbook_registry.auth.core.logout_records import SESSION_ID
from rollbook_registry.auth.first_administrator import FIRST_ADMINISTRATOR
from rollbook_registry.auth.logins import LoginResult, LoginService
from rollbook_registry.auth.oidc.settings import OidcSettings
from rollbook_registry.auth.session_management import SessionService
from rollbook_registry.console.framework.submissions import Submissions
from rollbook_registry.console.text.translation import gettext, translate

SESSION_COOKIE: Final = "rollbook-login"
FORM_COOKIE: Final = "rollbook-form"
"""Holds a random secret from which CSRF tokens are derived while the viewer is not logged in."""

NOTICE_COOKIE: Final = "rollbook-notice"
MAX_NOTICE_LENGTH: Final = 500
MAX_NOTICE_AGE: Final = 60

COOKIE_PATH: Final = "/console"
ACCESS_PATH: Final = "/console/access"

SEARCH_PATH: Final = "/console/search"
SEARCH_COOKIE: Final = "rollbook-searches"
"""Holds recent search terms, which can be passwords, so it is deleted when a session starts or ends."""

FORM_TOKEN_FIELD: Final = "form_token"  # noqa: S105  # a field name, not a secret

MAX_TOKEN_LENGTH: Final = 3800
"""Keeps the session cookie below the 4 KiB limit that browsers impose."""

_USER: Final = "user"
_ACCOUNT: Final = "account"
_METHOD_DISABLED: Final = Phrase("this login method is not enabled on this registry")

_LOCAL_PATH: Final = re.compile(r"/(?:console(?:[/?][!-\[\]-~]*)?)?")
"""Matches paths within the console. Backslashes are excluded because browsers treat them as slashes."""

_TOKEN: Final = re.compile(r"[0-9A-Za-z._~+/=-]+")

FORM_SECRET_KEY: Final = web.RequestKey("form_secret", str)
ENDED_SESSION_KEY: Final = web.RequestKey("ended_session", str)
"""The reason why the request's session cookie was rejected, for display on the login page."""


class LoginKinds(NamedTuple):
    password: bool
    token: bool
    single_sign_on: bool

    @property
    def any(self) -> bool:
        return self.password or self.token or self.single_sign_on


class BrowserSessions:
    def __init__(self, logins: LoginService, user_sessions: SessionService, settings: OidcSettings) -> None:
        self._user_sessions = user_sessions
        self._logins = logins
        self._settings = settings
        self.submissions = Submissions()
        # With --auth none, all clients have the same permissions, so the console offers no login.
        self.login_kinds = LoginKinds(
            password=settings.needs_identity and logins.login_required,
            token=settings.has_service_accounts,
            single_sign_on=bool(settings.oidc_issuer),
        )

    async def identify_viewer(self, request: web.Request) -> ClientIdentity | None:
        """Return the identity in the session cookie, or ``None`` if the cookie is missing or invalid."""
        try:
            return await self._find_viewer(request)
        except Problem as problem:
            if request.path == ACCESS_PATH and problem.status != web.HTTPUnauthorized.status_code:
                raise  # an open page must not mistake an outage for the end of its session
            request[ENDED_SESSION_KEY] = translate(problem.detail_phrase)
            return None

    async def _find_viewer(self, request: web.Request) -> ClientIdentity | None:
        """Return the cookie's identity, or ``None`` without a cookie. Raises `Problem` if it is invalid."""
        kind, _, value = request.cookies.get(SESSION_COOKIE, "").partition(":")
        if not value:
            return None
        if kind == _USER and (self.login_kinds.password or self.login_kinds.single_sign_on):
            viewer = self._logins.verify_token(value)
        elif kind == _ACCOUNT:
            token, _, session = value.partition(":")
            viewer = (await self._authenticate_account(request, token))._replace(login=Login(session=session))
            self._logins.check_identity(viewer)
        else:
            raise Problem("unauthenticated", _METHOD_DISABLED)
        # Require a session ID, because a cookie without one could not be revoked at logout.
        if not SESSION_ID.fullmatch(viewer.login.session):
            raise Problem("unauthenticated", Phrase("this session is no longer valid; log in again"))
        return viewer

    async def _authenticate_account(self, request: web.Request, token: str) -> ClientIdentity:
        authenticator = request.app[AUTHENTICATOR_KEY]
        if not self.login_kinds.token or authenticator is None:
            raise Problem("unauthenticated", _METHOD_DISABLED)
        identity = await authenticator.authenticate(f"Bearer {token}", request.remote or "")
        if identity.login.key is not None:
            raise Problem(
                "unauthenticated", Phrase("this is a login token, but a service account token is required")
            )
        return identity

    async def log_in_with_password(
        self, request: web.Request, response: web.Response, username: str, password: str
    ) -> None:
        """Start a user session. Raises `Problem` for invalid credentials or too many failed attempts."""
        session = self._logins.make_session_id()
        login = await self._logins.log_in(username, password, peer=request.remote or "", session=session)
        self._set_login_cookie(request, response, login)

    async def start_session(
        self, request: web.Request, response: web.Response, identity: ClientIdentity
    ) -> None:
        """Start a session for someone whom the identity provider has authenticated."""
        ttl = min(int(self._settings.nacos_token_ttl), MAX_SESSION_AGE)
        session = await self._user_sessions.start_external_session(identity.name, ttl=ttl)
        login = await self._logins.issue_token(identity, ttl=ttl, session=session)
        if len(login.access_token) > MAX_TOKEN_LENGTH:
            raise Problem(
                "too_large", Phrase("your groups map to more roles than fit in a cookie (--oidc-group-roles)")
            )
        self._set_login_cookie(request, response, login)

    def _set_login_cookie(self, request: web.Request, response: web.Response, login: LoginResult) -> None:
        self._set_cookie(request, response, SESSION_COOKIE, f"{_USER}:{login.access_token}", login.token_ttl)

    async def log_in_with_token(self, request: web.Request, response: web.Response, token: str) -> None:
        with audit_attempt("login", request, method="token") as event:
            if len(token) > MAX_TOKEN_LENGTH or not _TOKEN.fullmatch(token):
                raise bad_value("token", f"{len(token)} characters", Phrase("a service account token"))
            identity = await self._authenticate_account(request, token)
            event.identity, event.target = identity, identity.name
        remaining = identity.expires - time.time() if identity.expires else MAX_SESSION_AGE
        cookie = f"{_ACCOUNT}:{token}:{self._logins.make_session_id()}"
        self._set_cookie(request, response, SESSION_COOKIE, cookie, remaining)

    async def issue_command_line_token(self, request: web.Request, viewer: ClientIdentity) -> LoginResult:
        """Issue a command-line token. It cannot outlive the viewer's session."""
        with audit_attempt("token.create", request) as event:
            event.identity, event.target = viewer, viewer.name
            if not can_issue_token(viewer):
                raise Problem(
                    "forbidden", Phrase("log in with a password or single sign-on to create a token")
                )
            session = f"{viewer.login.session}.{secrets.token_hex(8)}"
            return await self._logins.issue_token(viewer, ttl=COMMAND_LINE_TOKEN_TTL, session=session)

    def lacks_users(self) -> bool:
        return self._logins.users.has_no_users()

    async def create_first_administrator(
        self, request: web.Request, password: str, path: str
    ) -> web.Response:
        """Create the first user as an administrator and start a session. Raises `Problem` on failure."""
        with audit_attempt("user.write", request) as event:
            event.target = FIRST_ADMINISTRATOR
            # Validate here, because the login service would replace an empty password with a random one.
            password_rules.check_new_password(password)
            await self._logins.users.first_administrator.claim(password, peer=request.remote or "")
        response = self.redirect_with_notice(
            request,
            path,
            gettext(
                "Administrator account created. You are logged in as %(name)s and can now add users.",
                name=FIRST_ADMINISTRATOR,
            ),
        )
        await self.log_in_with_password(request, response, FIRST_ADMINISTRATOR, password)
        return response

    async def log_out(self, request: web.Request) -> web.Response:
        """Revoke the session, delete its cookie, and redirect to the overview."""
        notice = gettext("You have been logged out.")
        try:
            await self._revoke_session(request)
        except Problem as problem:
            # A 401 means that the session is already invalid. Report any other failure to the viewer.
            if problem.status != web.HTTPUnauthorized.status_code:
                notice = gettext(
                    "You have been logged out in this browser, but the session could not be revoked, so a "
                    "copy of its cookie stays valid until it expires. The error was: %(detail)s",
                    detail=translate(problem.detail_phrase),
                )
        response = self.redirect_with_notice(request, COOKIE_PATH, notice)
        response.del_cookie(SESSION_COOKIE, path=COOKIE_PATH)
        forget_searches(response)
        return response

    async def _revoke_session(self, request: web.Request) -> None:
        if (viewer := await self._find_viewer(request)) is not None:
            with audit_attempt("logout", request) as event:
                event.identity, event.target = viewer, viewer.name
                await self._logins.end_session(viewer.subject, viewer.login.session)

    async def revoke_replaced_session(self, request: web.Request) -> None:
        """Revoke the session whose cookie a new login overwrites, because no logout could reach it later."""
        with contextlib.suppress(Problem):  # logins must work while the store is down
            await self._revoke_session(request)

    # --- notices ---------------------------------------------------------------------------------------

    def redirect_with_notice(self, request: web.Request, path: str, notice: str) -> web.Response:
        """Redirect to ``path`` and display ``notice`` on that page once."""
        response = web.Response(status=web.HTTPSeeOther.status_code, headers={"Location": path})
        self._set_cookie(request, response, NOTICE_COOKIE, quote(notice[:MAX_NOTICE_LENGTH]), MAX_NOTICE_AGE)
        return response

    def get_notice(self, request: web.Request) -> str:
        return unquote(request.cookies.get(NOTICE_COOKIE, ""))

    def forget_notice(self, response: web.StreamResponse) -> None:
        response.del_cookie(NOTICE_COOKIE, path=COOKIE_PATH)

    # --- cookies ---------------------------------------------------------------------------------------

    def _set_cookie(
        self, request: web.Request, response: web.StreamResponse, name: str, value: str, max_age: float | None
    ) -> None:
        if name == SESSION_COOKIE:
            forget_searches(response)
        response.set_cookie(
            name,
            value,
            max_age=None if max_age is None else int(min(max_age, MAX_SESSION_AGE)),
            path=COOKIE_PATH,
            secure=get_scheme(request) == "https",
            httponly=True,
            samesite="Strict",
        )

    def format_curl_login(self, viewer: ClientIdentity) -> Template:
        """Return the ``curl`` option that authenticates as the viewer, with a leading space.

        If the command cannot use the viewer's identity, the option contains a placeholder instead.
        """
        if not self.login_kinds.any:
            return t""
        if viewer.is_local_user:
            return t" -u {viewer.name}"
        if not self.login_kinds.token and not viewer.is_external:
            return t" -u USER"
        account = viewer.service_account or viewer.name
        if viewer.is_external or "/" not in account:
            return t' -H "Authorization: Bearer $TOKEN"'
        namespace, _, name = account.partition("/")
        command = t"kubectl -n {namespace} create token {name} --audience {self._settings.audience}"
        return t' -H "Authorization: Bearer $(' + command + t')"'

    # --- forms -----------------------------------------------------------------------------------------

    def make_form_token(self, request: web.Request) -> str:
        """Return the CSRF token for a form. Other sites cannot compute it without reading the cookie."""
        secret = _get_form_secret(request)
        if not secret:
            secret = request[FORM_SECRET_KEY] = secrets.token_urlsafe(24)
        return f"{secrets.token_hex(8)}.{_compute_form_token(secret)}"

    def remember_form_secret(self, request: web.Request, response: web.StreamResponse) -> None:
        """Set the CSRF cookie if a new secret was generated while rendering this response."""
        secret = request.get(FORM_SECRET_KEY)
        if secret is not None:
            self._set_cookie(request, response, FORM_COOKIE, secret, None)  # login pages stay open for days

    def check_session_form(self, request: web.Request, token: str) -> None:
        """Reject a forged login or logout. These forms do not expire, and repeating them is harmless."""
        has_cookie = SESSION_COOKIE in request.cookies or FORM_COOKIE in request.cookies
        if not (has_cookie and comes_from_own_page(request)):
            self.check_form_token(request, token)

    def check_form_token(self, request: web.Request, token: str) -> None:
        """Reject a forged or expired form, and interrupt a repeated one. Call this after reading the form."""
        # The first submission may have started or ended the session, so either cookie can prove its origin.
        cookies = [request.cookies.get(name, "") for name in (SESSION_COOKIE, FORM_COOKIE)]
        self.submissions.claim(request, is_own=any(_is_token_of(cookie, token) for cookie in cookies))
        if not _is_token_of(_get_form_secret(request), token):
            raise Problem(
                "forbidden",
                (
                    Phrase(
                        "this form has expired, usually because you logged in or out after opening it. "
                        "Nothing was changed. Make sure that cookies are enabled, then reload the page and "
                        "try again"
                    )
                ),
                field=FORM_TOKEN_FIELD,
            )


def forget_searches(response: web.StreamResponse) -> None:
    response.del_cookie(SEARCH_COOKIE, path=SEARCH_PATH)


def can_issue_token(viewer: ClientIdentity) -> bool:
    return viewer.login.key is not None and bool(viewer.login.session)


def audit_attempt(action: str, request: web.Request, **details: str) -> AuditedRequest:
    """Audit the outcome of a ``with`` block, which sets the identity and the target once it knows them."""
    event = AuditedRequest(api="console", address=request.remote or "", action=action, target="unknown user")
    event.identity, event.details = ANONYMOUS_CLIENT, details
    event.has_effect = True
    return event


def comes_from_own_page(request: web.Request) -> bool:
    """Return whether a browser has submitted one of the console's own forms.

    The middleware is less strict, because it accepts any request that arrives through a gateway.
    """
    if "text/html" not in request.headers.get("Accept", ""):
        return False
    # Browsers send this header only over HTTPS and to localhost.
    if "Sec-Fetch-Site" in request.headers:
        return request.headers["Sec-Fetch-Site"] == "same-origin"
    return request.headers.get("Origin", "").partition("://")[2] == request.host


def _get_form_secret(request: web.Request) -> str:
    # A form from a session that has ended must expire, or it would be submitted anonymously.
    session = "" if ENDED_SESSION_KEY in request else request.cookies.get(SESSION_COOKIE)
    return session or request.cookies.get(FORM_COOKIE, "")


def _is_token_of(secret: str, token: str) -> bool:
    proof = token.rpartition(".")[2]
    return bool(secret) and hmac.compare_digest(_compute_form_token(secret).encode(), proof.encode())


def _compute_form_token(secret: str) -> str:
    return hashlib.sha256(f"{FORM_TOKEN_FIELD} {secret}".encode()).hexdigest()


def get_scheme(request: web.Request) -> str:
    """Return the scheme that the browser used, which can differ from ours behind a proxy."""
    forwarded = request.headers.get("X-Forwarded-Proto", "")
    return forwarded if forwarded in {"http", "https"} else request.scheme


def get_local_path(text: str) -> str:
    """Return ``text`` if it is a console path, or else the overview's path, to prevent open redirects."""
    return text if _LOCAL_PATH.fullmatch(text) else COOKIE_PATH

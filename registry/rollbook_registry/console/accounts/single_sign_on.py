"""The pages that start and finish a login with OpenID Connect. This module is loaded only if it is enabled.

A login starts with a link rather than a form, because the Content-Security-Policy forbids forms that redirect
to another site.
"""

import hmac
import secrets
from typing import Final
from urllib.parse import quote, unquote

import structlog
from aiohttp import web

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.identity import EXTERNAL_PREFIX, make_external_identity
from rollbook_registry.auth.oidc.claims import Person
from rollbook_registry.auth.oidc.provider import LoginAttempt, OidcProvider, describe_error
from rollbook_registry.auth.oidc.settings import CALLBACK_PATH, OidcSettings
from rollbook_registry.console.accounts.login_pages import LOGIN_PATH, LoginPages
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import REGISTRY_URL
from rollbook_registry.console.framework.sessions_and_csrf import (
    BrowserSessions,
    audit_attempt,
    get_local_path,
    get_scheme,
)

log = structlog.get_logger("rollbook.logins")

ATTEMPT_COOKIE_PREFIX: Final = "rollbook-sso-"
"""Each login in progress has its own cookie, which stores its secret and the path to open afterward."""

_REJECTION_MARK: Final = "."
"""Appended to a login's secret once for each time that the provider has rejected the requested scopes."""

MAX_ATTEMPTS: Final = 3
"""The number of tabs that can log in at the same time. More cookies could exceed the header size limit."""

MAX_ATTEMPT_AGE: Final = 900
MAX_PATH_LENGTH: Final = 1000


class SingleSignOnPages:
    def __init__(self, settings: OidcSettings, sessions: BrowserSessions, login_pages: LoginPages) -> None:
        self._settings = settings
        self._sessions = sessions
        self._login_pages = login_pages
        self._provider = OidcProvider(settings)

    def make_pages(self) -> list[Page]:
        return [
            Page("GET", f"{LOGIN_PATH}/sso", self.start_login, open_to_all=True),
            Page("GET", CALLBACK_PATH, self.finish_login, open_to_all=True),
        ]

    async def start_login(self, request: PageRequest) -> web.Response:
        path = get_local_path(request.get_text("next"))
        path = get_local_path(path if len(quote(path)) <= MAX_PATH_LENGTH else "")
        # Browsers send the oldest cookies first.
        pending = [name for name in request.http.cookies if name.startswith(ATTEMPT_COOKIE_PREFIX)]
        return await self._redirect_to_provider(request, path, old_cookies=pending[: 1 - MAX_ATTEMPTS])

    async def _redirect_to_provider(
        self, request: PageRequest, path: str, *, old_cookies: list[str], rejections: int = 0
    ) -> web.Response:
        attempt = self._make_attempt(secrets.token_urlsafe(32) + _REJECTION_MARK * rejections)
        try:
            location = await self._provider.start_login(attempt, rejections)
        except Problem as problem:
            return self._show_failure(request, path, problem)
        response = web.Response(
            status=web.HTTPSeeOther.status_code, headers={"Location": location, "Cache-Control": "no-store"}
        )
        for name in old_cookies:
            response.del_cookie(name, path=LOGIN_PATH)
        response.set_cookie(
            _name_cookie(attempt.derive("state")),
            f"{attempt.secret}:{quote(path)}",
            max_age=MAX_ATTEMPT_AGE,
            path=LOGIN_PATH,
            secure=get_scheme(request.http) == "https",
            httponly=True,
            samesite="Lax",  # a Strict cookie would be withheld when the provider redirects back
        )
        return response

    async def finish_login(self, request: PageRequest) -> web.Response:
        cookie = _name_cookie(request.get_text("state"))
        secret, _, path = request.http.cookies.get(cookie, "").partition(":")
        path = get_local_path(unquote(path))
        attempt, rejections = self._make_attempt(secret), secret.count(_REJECTION_MARK) + 1
        if (
            request.get_text("error") == "invalid_scope"
            and _has_matching_state(request, attempt)
            and self._provider.can_request_other_scopes(rejections)
        ):
            return await self._redirect_to_provider(
                request, path, old_cookies=[cookie], rejections=rejections
            )
        response = self._login_pages.render_same_site_redirect(request, path)
        try:
            with audit_attempt("login", request.http, method="oidc") as event:
                try:
                    person = await self._identify(request, attempt)
                except Problem as problem:
                    if problem.subject:
                        event.target = EXTERNAL_PREFIX + problem.subject
                    raise
                identity = make_external_identity(
                    person.name, admin=person.is_administrator, roles=person.roles
                )
                event.target, event.details["subject"] = identity.name, person.subject
                await self._sessions.start_session(request.http, response, identity)
                event.identity = identity
        except Problem as problem:
            return self._show_failure(request, path, problem)
        response.del_cookie(cookie, path=LOGIN_PATH)
        return response

    async def _identify(self, request: PageRequest, attempt: LoginAttempt) -> Person:
        if not _has_matching_state(request, attempt):
            raise Problem(
                "forbidden",
                Phrase(
                    "this login has expired, or it was started in another browser or at another address. "
                    "Make sure that cookies are enabled, and try again"
                ),
                field="state",
            )
        if not (code := request.get_text("code")):
            reason = describe_error(
                request.get_text("error", "no code"), request.get_text("error_description")
            )
            detail = Phrase("the identity provider did not log you in: %(reason)s", reason=reason)
            raise Problem("forbidden", detail)
        return await self._provider.finish_login(attempt, code)

    def _make_attempt(self, secret: str) -> LoginAttempt:
        return LoginAttempt(secret, self._settings.oidc_redirect_url or REGISTRY_URL.get() + CALLBACK_PATH)

    def _show_failure(self, request: PageRequest, path: str, problem: Problem) -> web.Response:
        if problem.status != web.HTTPForbidden.status_code:
            log.warning("single_sign_on_failed", error=problem.detail)
        return self._login_pages.render_login(request, path, problem=problem)


def _has_matching_state(request: PageRequest, attempt: LoginAttempt) -> bool:
    state = request.get_text("state").encode(errors="replace")
    return bool(attempt.secret) and hmac.compare_digest(state, attempt.derive("state").encode())


def _name_cookie(state: str) -> str:
    return ATTEMPT_COOKIE_PREFIX + state[:8]

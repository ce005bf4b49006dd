"""Pages for logging in and out, creating the first administrator, and viewing your own permissions."""

from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from aiohttp import web

from rollbook.errors import Problem
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.auth.audit import note_effect
from rollbook_registry.auth.core.identity import ANONYMOUS_ROLES, Role
from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller
from rollbook_registry.console.framework.forms import read_form
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import REGISTRY_URL, Renderer
from rollbook_registry.console.framework.sessions_and_csrf import (
    COOKIE_PATH,
    ENDED_SESSION_KEY,
    FORM_TOKEN_FIELD,
    SESSION_COOKIE,
    BrowserSessions,
    LoginKinds,
    can_issue_token,
    get_local_path,
)
from rollbook_registry.console.text.translation import gettext

LOGIN_PATH: Final = "/console/login"
ACCOUNT_PATH: Final = "/console/account"
FIRST_ADMINISTRATOR_PATH: Final = "/console/first-administrator"


class LoginView(NamedTuple):
    """The data for the login page.

    Attributes:
        next: The path to redirect to after logging in.
        ended: The reason why the previous session ended, if there was one.
        lacks_users: Whether the first administrator must be created before any user can log in.
    """

    kinds: LoginKinds
    next: str
    username: str
    problem: Problem | None
    ended: str
    lacks_users: bool
    token_command: str
    form_token: str


class AccountView(NamedTuple):
    """The data for the account page.

    Attributes:
        grants: The viewer's configuration permissions.
        login_command: The ``rollbook login`` command, if the viewer has just asked for one.
    """

    grants: list[dict[str, Any]]
    service_grants: list[dict[str, Any]]
    services_enforced: bool
    can_issue_token: bool
    login_command: str
    token_ttl: int
    needs_no_login: bool
    form_token: str


class LoginPages:
    def __init__(
        self, renderer: Renderer, sessions: BrowserSessions, api: ApiCaller, *, audience: str
    ) -> None:
        self._renderer = renderer
        self._sessions = sessions
        self._api = api
        self._audience = audience

    def make_pages(self) -> list[Page]:
        return [
            Page("GET", LOGIN_PATH, self.show_login, open_to_all=True),
            Page("POST", LOGIN_PATH, self.log_in, open_to_all=True),
            Page("GET", f"{LOGIN_PATH}/done", self.show_logged_in),
            Page("POST", FIRST_ADMINISTRATOR_PATH, self.create_first_administrator, open_to_all=True),
            Page("POST", "/console/logout", self.log_out, open_to_all=True),
            Page("GET", ACCOUNT_PATH, self.show_account),
            Page("POST", ACCOUNT_PATH, self.create_login_command),
        ]

    async def show_login(self, request: PageRequest) -> web.Response:
        http = request.http
        path = get_local_path(request.get_text("next"))
        is_logged_in = request.viewer.role not in ANONYMOUS_ROLES
        if not self._sessions.login_kinds.any or (is_logged_in and not request.get_text("switch")):
            raise web.HTTPSeeOther(path)
        if http.headers.get("Sec-Fetch-Site") == "cross-site" and SESSION_COOKIE not in http.cookies:
            return self.render_same_site_redirect(request, path)  # the viewer may already be logged in
        return self.render_login(request, path)

    async def log_in(self, request: PageRequest) -> web.Response:
        form = await read_form(request.http)
        path = get_local_path(form.get_text("next"))
        response = web.Response(status=web.HTTPSeeOther.status_code, headers={"Location": path})
        try:
            self._sessions.check_session_form(request.http, form.get_text(FORM_TOKEN_FIELD))
            if form.get_text("token"):
                await self._sessions.log_in_with_token(request.http, response, form.get_text("token"))
            else:
                await self._sessions.log_in_with_password(
                    request.http, response, form.get_text("username"), form.get_raw("password")
                )
        except Problem as problem:
            return self.render_login(request, path, username=form.get_text("username"), problem=problem)
        await self._sessions.revoke_replaced_session(request.http)
        return response

    async def show_logged_in(self, request: PageRequest) -> web.Response:
        """Confirm a login that the viewer completed in a new tab in order to preserve a draft."""
        if request.viewer.role is Role.ANONYMOUS:
            raise web.HTTPSeeOther(make_login_url(request.http.path))
        return self._renderer.render_for(request, "logged_in.html", None, path=LOGIN_PATH)

    async def create_first_administrator(self, request: PageRequest) -> web.Response:
        form = await read_form(request.http)
        path = get_local_path(form.get_text("next"))
        try:
            self._sessions.check_form_token(request.http, form.get_text(FORM_TOKEN_FIELD))
            return await self._sessions.create_first_administrator(
                request.http, form.get_raw("password"), path
            )
        except Problem as problem:
            if request.viewer.is_local_user and not self._sessions.lacks_users():
                notice = gettext("The administrator account already exists, and its password is unchanged.")
                return self._sessions.redirect_with_notice(request.http, path, notice)
            return self.render_login(request, path, problem=problem)

    async def log_out(self, request: PageRequest) -> web.Response:
        if SESSION_COOKIE not in request.http.cookies:
            raise web.HTTPSeeOther(COOKIE_PATH)
        # The form expires with its session, but the cookie must still be deleted.
        if ENDED_SESSION_KEY not in request.http:
            form = await read_form(request.http)
            self._sessions.check_session_form(request.http, form.get_text(FORM_TOKEN_FIELD))
        return await self._sessions.log_out(request.http)

    async def create_login_command(self, request: PageRequest) -> web.Response:
        form = await read_form(request.http)
        self._sessions.check_form_token(request.http, form.get_text(FORM_TOKEN_FIELD))
        login = await self._sessions.issue_command_line_token(request.http, request.viewer)
        note_effect()  # a reload must show this token instead of issuing another
        command = format_command(t"rollbook login {REGISTRY_URL.get()}", token=login.access_token)
        return await self.show_account(request, login_command=command, token_ttl=login.token_ttl)

    async def show_account(
        self, request: PageRequest, *, login_command: str = "", token_ttl: int = 0
    ) -> web.Response:
        viewer = request.viewer
        if viewer.role is Role.ANONYMOUS:
            raise web.HTTPSeeOther(make_login_url(ACCOUNT_PATH))
        permissions = await self._api.call_api(request.http, ApiCall("permissions", {}), viewer)
        view = AccountView(
            grants=permissions.value["configs"],
            service_grants=permissions.value["services"],
            services_enforced=permissions.value["services_enforced"],
            can_issue_token=can_issue_token(viewer),
            login_command=login_command,
            token_ttl=token_ttl,
            needs_no_login=viewer.role is Role.UNRESTRICTED,
            form_token=self._sessions.make_form_token(request.http),
        )
        return self._renderer.render_for(request, "account.html", view, path=ACCOUNT_PATH)

    def render_same_site_redirect(self, request: PageRequest, path: str) -> web.Response:
        """Return a page that navigates to ``path``.

        After a cross-site link, browsers withhold ``SameSite=Strict`` cookies even across HTTP redirects.
        Navigating again from one of our own pages makes the browser send them.
        """
        return self._renderer.render_for(request, "continue.html", path, path=LOGIN_PATH)

    def render_login(
        self, request: PageRequest, path: str, *, username: str = "", problem: Problem | None = None
    ) -> web.Response:
        view = LoginView(
            kinds=self._sessions.login_kinds,
            next=path,
            username=username,
            problem=problem,
            ended=request.http.get(ENDED_SESSION_KEY, ""),
            lacks_users=self._sessions.login_kinds.password and self._sessions.lacks_users(),
            token_command=format_command(
                t"kubectl -n NAMESPACE create token ACCOUNT", audience=self._audience
            ),
            form_token=self._sessions.make_form_token(request.http),
        )
        return self._renderer.render_for(request, "login.html", view, path=LOGIN_PATH, problem=problem)


def make_login_url(path: str) -> str:
    return f"{LOGIN_PATH}?{urlencode({'next': path})}"

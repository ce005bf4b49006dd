"""Routes console requests to pages, and serves error pages and static files.

The console does its own routing because it is loaded on demand, after aiohttp's router has been frozen. This
is also where each request is authenticated, so page handlers always receive an identified viewer.
"""

import contextlib
import functools
from urllib.parse import urlsplit

from aiohttp import web

from rollbook import __version__
from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.api.serving.middleware import AUTHENTICATOR_KEY, IDENTITY_KEY, authenticate_request
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, ANONYMOUS_ROLES, ClientIdentity
from rollbook_registry.console.accounts.login_pages import LoginPages, make_login_url
from rollbook_registry.console.accounts.role_pages import RolePages
from rollbook_registry.console.accounts.user_pages import UserPages
from rollbook_registry.console.configs.actions import ConfigActions
from rollbook_registry.console.configs.bulk_actions import ConfigSelection
from rollbook_registry.console.configs.editor import ConfigEditor
from rollbook_registry.console.configs.imports import ConfigImport
from rollbook_registry.console.configs.pages import ConfigFormContext, ConfigPages
from rollbook_registry.console.configs.proposals import ProposalPages
from rollbook_registry.console.configs.replace import ConfigReplacement
from rollbook_registry.console.framework.action_form import ActionPages
from rollbook_registry.console.framework.allowed_actions import Abilities
from rollbook_registry.console.framework.api_calls import ApiCaller
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.framework.drafts import Drafts
from rollbook_registry.console.framework.namespace_switcher import build_switcher
from rollbook_registry.console.framework.page_access import ACCESS_ATTRIBUTES, list_access
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import (
    PAGE_NOTICE,
    PAGE_URL,
    REGISTRY_URL,
    SECURITY_HEADERS,
    SWITCHER,
    Renderer,
    reject_unintended_title,
)
from rollbook_registry.console.framework.sessions_and_csrf import (
    ACCESS_PATH,
    COOKIE_PATH,
    ENDED_SESSION_KEY,
    BrowserSessions,
    forget_searches,
    get_local_path,
    get_scheme,
)
from rollbook_registry.console.live_updates import LiveUpdates
from rollbook_registry.console.namespace_pages import NamespacePages
from rollbook_registry.console.services.client_pages import ClientPages
from rollbook_registry.console.services.dashboard_links import parse_dashboard_links
from rollbook_registry.console.services.instance_actions import InstanceActions
from rollbook_registry.console.services.outage_actions import make_outage_pages
from rollbook_registry.console.services.service_pages import ServicePages, parse_service_path
from rollbook_registry.console.services.service_settings import SettingsActions
from rollbook_registry.console.text.translation import LANGUAGE, LANGUAGE_COOKIE, LANGUAGES, choose_language
from rollbook_registry.console.timeline_pages import TimelinePages
from rollbook_registry.naming.model.service_filter import ServiceFilter
lazy from rollbook_registry.console.accounts.single_sign_on import SingleSignOnPages


class Console:
    """Collects the pages of all console modules and dispatches requests to them.

    To add pages, write a class that returns a list of `Page` objects, as ``ServicePages`` does, and include
    that list in the constructor.
    """

    def __init__(self, context: ConsoleContext) -> None:
        registry, logins = context.registry, context.logins
        self._context = context
        self._access = context.service_access
        self._sessions = sessions = BrowserSessions(logins, context.user_sessions, context.settings)
        self._renderer = renderer = Renderer(
            login_kinds=sessions.login_kinds,
            has_configs=context.configs.enabled,
            store=context.store,
            version=__version__,
            can=Abilities(self._access, registry.catalog),
            dashboard_links=parse_dashboard_links(context.dashboard_links, "--dashboard-links"),
            get_access_attributes=lambda: ACCESS_ATTRIBUTES.get({}),
        )
        self._drafts = Drafts(renderer, sessions)
        api = ApiCaller(context.api_routes)
        actions = ActionPages(renderer, sessions, api)
        form_context = ConfigFormContext(context.configs, renderer, sessions, api)
        config_import = ConfigImport(form_context)
        config_pages = ConfigPages(context, renderer, api)
        login_pages = LoginPages(renderer, sessions, api, audience=context.settings.audience)
        self._pages = [
            *ServicePages(context, renderer).pages(),
            *ClientPages(context, renderer).make_pages(),
            *config_pages.make_pages(),
            *ConfigEditor(form_context).make_pages(),
            *ProposalPages(form_context).make_pages(),
            *ConfigReplacement(form_context).make_pages(),
            *config_import.make_pages(),
            *ConfigSelection(context.configs, config_pages, config_import).make_pages(actions),
            *ConfigActions(context.configs).make_pages(actions),
            *TimelinePages(context, renderer, sessions, api).make_pages(),
            *LiveUpdates(context).pages(),
            *login_pages.make_pages(),
            *InstanceActions(registry, self._access).make_pages(actions),
            *SettingsActions(registry, self._access).make_pages(actions),
            *make_outage_pages(registry.outages, self._access, actions),
            *NamespacePages(context, renderer, api).make_pages(actions),
            *UserPages(
                logins,
                context.user_sessions,
                context.auth_records,
                renderer,
                has_single_sign_on=sessions.login_kinds.single_sign_on,
            ).make_pages(actions),
            *RolePages(context.roles, renderer, is_enforced=self._access.is_enforced).make_pages(actions),
            Page("GET", ACCESS_PATH, self._report_access, open_to_all=True),
            Page("GET", "/console/language", self._switch_language, open_to_all=True),
            Page("GET", "/console/static/{name}", self._send_static_file, open_to_all=True),
        ]
        if sessions.login_kinds.single_sign_on:
            self._pages += SingleSignOnPages(context.settings, sessions, login_pages).make_pages()

    def compile_shared_templates(self) -> None:
        self._renderer.compile_templates(
            "base.html",
            "macros.html",
            "health_chart.html",
            "timeline_macros.html",
            "overview.html",
            "services.html",
        )

    async def handle_request(self, request: web.Request) -> web.StreamResponse:
        sessions = self._sessions
        if request.path == "/" and sessions.login_kinds.any:
            # The session cookie is scoped to the console's path, so browsers do not send it for "/".
            raise web.HTTPSeeOther(request.rel_url.with_path(COOKIE_PATH, keep_query=True))
        REGISTRY_URL.set(f"{get_scheme(request)}://{request.host}")
        PAGE_NOTICE.set(notice := sessions.get_notice(request))
        PAGE_URL.set(request.path_qs)
        SWITCHER.set(None)
        _select_language(request)
        viewer = await self._identify_viewer(request)
        can_read = switcher = None
        if not request.path.startswith(("/console/static/", "/console/live", "/console/login", ACCESS_PATH)):
            # Error pages have a switcher too, so build it first and leave any rejection to the checks below.
            with contextlib.suppress(Problem):
                _check_can_read(request, viewer)
                can_read = self._access.authorize_listing(viewer)
                SWITCHER.set(switcher := await build_switcher(self._context, request, viewer, can_read))
        page, path = self._find_page(request)
        handle = functools.partial(self._call_handler, request, page, path, can_read)
        if request.method == "POST":
            if not page.open_to_all:
                handle = functools.partial(self._drafts.submit_or_keep, request, handle)
            response = await sessions.submissions.run_once(
                request, handle, lambda: list_access(self._context, viewer)
            )
        else:
            response = await handle()
        if not response.prepared:
            sessions.remember_form_secret(request, response)
            if ENDED_SESSION_KEY in request:
                forget_searches(response)
            if switcher is not None:
                switcher.remember_choice(response)
            if notice and response.content_type == "text/html":
                sessions.forget_notice(response)
        return response

    async def _call_handler(
        self, request: web.Request, page: Page, path: dict[str, str], can_read: ServiceFilter | None
    ) -> web.StreamResponse:
        viewer, switcher = request[IDENTITY_KEY], SWITCHER.get()
        if not page.open_to_all:
            _check_can_read(request, viewer)
            if self._sessions.login_kinds.any:
                access = " ".join(sorted(list_access(self._context, viewer)))
                ACCESS_ATTRIBUTES.set({"data-access": access, "data-method": request.method})
        asked = PageRequest(
            http=request,
            path=path,
            viewer=viewer,
            can_read=can_read or self._find_filter(page, viewer),
            namespace=request.query.get("namespace", switcher.current if switcher else "").strip(),
        )
        try:
            for field in ("namespace", "from_namespace"):
                await reject_unintended_title(asked, asked.get_text(field), field)
            if "service" in path:
                self._access.check_access(viewer, parse_service_path(asked), READ)
            return await page.handler(asked)
        except Problem as problem:
            if page.show_form is None or problem.code not in {"bad_value", "not_found", "too_large"}:
                raise
            response = await page.show_form(asked, problem)
            response.set_status(problem.status)
            return response

    def _find_filter(self, page: Page, viewer: ClientIdentity) -> ServiceFilter:
        if page.open_to_all:
            return self._access.make_live_filter(viewer)  # logging in must not wait for the roles to load
        if page.path in {"/", "/console", "/console/services"}:
            return self._access.authorize_listing(viewer)
        return self._access.make_filter(viewer)

    def _find_page(self, request: web.Request) -> tuple[Page, dict[str, str]]:
        method = "GET" if request.method == "HEAD" else request.method
        allowed = set()
        for page in self._pages:
            path = page.match_path(request.rel_url.raw_path)
            if path is None:
                continue
            if page.method == method:
                return page, path
            allowed.add(page.method)
        if allowed:
            raise web.HTTPMethodNotAllowed(request.method, allowed)
        raise Problem("not_found", Phrase("page not found: %(path)s", path=request.path))

    async def _identify_viewer(self, request: web.Request) -> ClientIdentity:
        if "Authorization" not in request.headers:
            viewer = await self._sessions.identify_viewer(request)
            if viewer is not None:
                request[IDENTITY_KEY] = viewer
        viewer = request[IDENTITY_KEY] = await authenticate_request(request)
        return viewer

    def make_error_page(self, request: web.Request, problem: Problem) -> web.Response:
        if (
            problem.status == web.HTTPUnauthorized.status_code
            and request.method == "GET"
            and self._sessions.login_kinds.any
        ):
            location = make_login_url(request.path_qs)
            return web.Response(status=web.HTTPSeeOther.status_code, headers={"Location": location})
        _select_language(request)  # middleware can reject a request before it reaches the console
        response = self._renderer.render_page(
            "error.html",
            problem,
            viewer=request.get(IDENTITY_KEY, ANONYMOUS_CLIENT),
            path=request.path,
            status=problem.status,
        )
        if problem.status == web.HTTPServiceUnavailable.status_code:
            response.headers["Retry-After"] = "1"
        return response

    async def _report_access(self, request: PageRequest) -> web.Response:
        """Return the viewer's current access, which open pages compare with the access that they need."""
        report = {
            "access": sorted(list_access(self._context, request.viewer)),
            "is_logged_in": request.viewer.role not in ANONYMOUS_ROLES,
            "ended": request.http.get(ENDED_SESSION_KEY, ""),
        }
        return web.json_response(report, headers=SECURITY_HEADERS | {"Cache-Control": "no-store"})

    async def _switch_language(self, request: PageRequest) -> web.Response:
        """Remember a language for a year, and open ``next``, or else the previous page if possible."""
        language, back = request.get_choice("to", tuple(LANGUAGES)), ""
        with contextlib.suppress(ValueError):
            url = urlsplit(request.http.headers.get("Referer", ""))
            if any(page.method == "GET" and page.match_path(url.path) is not None for page in self._pages):
                back = url._replace(scheme="", netloc="").geturl()
        location = get_local_path(request.get_text("next", back))
        response = web.Response(status=web.HTTPSeeOther.status_code, headers={"Location": location})
        response.set_cookie(LANGUAGE_COOKIE, language, max_age=365 * 86400, httponly=True, samesite="Lax")
        return response

    async def _send_static_file(self, request: PageRequest) -> web.Response:
        file = self._renderer.static_files.get(request.path["name"])
        if file is None:
            raise Problem("not_found", Phrase("file not found: %(path)s", path=request.path["name"]))
        # A versioned URL contains a hash of the content, so the response can be cached indefinitely.
        is_versioned = request.http.query.get("v") == file.version
        return web.Response(
            body=file.content,
            content_type=file.content_type,
            charset="utf-8",
            headers=SECURITY_HEADERS
            | {"Cache-Control": "public, max-age=31536000, immutable" if is_versioned else "no-cache"},
        )


def _select_language(request: web.Request) -> None:
    chosen = request.cookies.get(LANGUAGE_COOKIE, "")
    LANGUAGE.set(choose_language(chosen, request.headers.get("Accept-Language", "")))


def _check_can_read(request: web.Request, viewer: ClientIdentity) -> None:
    authenticator = request.app[AUTHENTICATOR_KEY]
    if authenticator is not None and authenticator.reads_need_login:
        permissions.check_can_read(viewer)

"""Registers the console's routes without importing the console itself.

The page modules and Jinja2 are imported on the first request for a page, so a registry whose console is never
opened does not spend memory or startup time on them.
"""

import asyncio
import importlib
from typing import Final

from aiohttp import web

from rollbook.errors import Problem
from rollbook_registry.api.serving.middleware import (
    AUTHENTICATOR_KEY,
    authenticate_request,
    make_problem_response,
)
from rollbook_registry.auth.audit import get_audited_request
from rollbook_registry.auth.core import permissions
from rollbook_registry.console.audit_events import describe_form
from rollbook_registry.console.framework.context import ConsoleContext
lazy from rollbook_registry.console.routes import Console

CONSOLE_PATH_SEGMENTS: Final = ("", "console")
"""The first path segment of each console URL: ``/`` and ``/console/...``."""


class ConsoleEntrance:
    def __init__(self, context: ConsoleContext) -> None:
        self._context = context
        self._console: Console | None = None

    def routes(self) -> list[web.RouteDef]:
        return [
            web.route("*", "/", self._handle_root),
            web.route("*", "/console", self._handle_page),
            web.route("*", "/console/{rest:.*}", self._handle_page),
        ]

    async def _handle_root(self, request: web.Request) -> web.StreamResponse:
        if request.method in {"GET", "HEAD"} and wants_html(request):
            return await self._handle_page(request)
        authenticator = request.app[AUTHENTICATOR_KEY]
        if authenticator is not None and authenticator.reads_need_login:
            permissions.check_can_read(await authenticate_request(request))
        raise Problem("not_found", "no API endpoint at /; open this URL in a browser to use the console")

    async def _handle_page(self, request: web.Request) -> web.StreamResponse:
        if request.method == "POST":
            describe_form(get_audited_request(), request.rel_url.raw_path)
        if self._console is None:
            # Importing the console and compiling its shared templates takes too long for the event loop.
            await asyncio.to_thread(importlib.import_module, "rollbook_registry.console.routes")
            await asyncio.to_thread(self._load_console().compile_shared_templates)
        return await self._load_console().handle_request(request)

    def _load_console(self) -> Console:
        if self._console is None:
            self._console = Console(self._context)
        return self._console

    def make_error_response(self, request: web.Request, problem: Problem) -> web.Response:
        if not wants_html(request):
            return make_problem_response(problem)
        return self._load_console().make_error_page(request, problem)


def wants_html(request: web.Request) -> bool:
    """Return whether the request comes from a browser. API clients accept ``*/*`` or JSON instead."""
    return "text/html" in request.headers.get("Accept", "")

"""Serves the routes of the native API with aiohttp."""

import re
from collections.abc import Collection
from typing import Final
from urllib.parse import parse_qsl

from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.limits import MAX_BODY_BYTES
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import Route
from rollbook_registry.api.serving.middleware import CONTEXT_KEY, authenticate_request, read_limited_body
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.transport.long_urls import QUERY_PLACEHOLDER

_PATH_PARAMETER: Final = re.compile(r"\{(\w+)\}")


class HttpApiRequest(ApiRequest):
    def __init__(self, http: web.Request) -> None:
        super().__init__(http.app[CONTEXT_KEY], http.headers, http.remote or "")
        self._http = http

    @property
    def http(self) -> web.Request:
        return self._http

    async def authenticate(self) -> ClientIdentity:
        return await authenticate_request(self._http)

    async def read_body(self, limit: int = MAX_BODY_BYTES) -> bytes:
        return await read_limited_body(self._http, limit)


def _read_query(request: web.Request) -> Collection[tuple[str, str]]:
    if request.query_string != QUERY_PLACEHOLDER:
        return request.query.items()
    # The query is too long for aiohttp, so only the raw path contains it.
    try:
        return parse_qsl(request.raw_path.partition("?")[2], keep_blank_values=True, max_num_fields=100)
    except ValueError:
        raise Problem("bad_value", "the query has too many parameters", field="request") from None


def make_aiohttp_route(route: Route) -> web.RouteDef:
    async def handle(request: web.Request) -> web.StreamResponse:
        values = route.parse_parameters(request.match_info, _read_query(request))
        return await route.handler(HttpApiRequest(request), values)

    # Names can contain braces, which aiohttp's default pattern does not match.
    path = _PATH_PARAMETER.sub(r"{\1:[^/]+}", route.path)
    return web.get(path, handle) if route.method == "GET" else web.route(route.method, path, handle)

"""Applies service permissions to the routes of the native API, including those that the console calls.

A route that names a service in its path is authorized before its handler runs. A route that lists services
passes them through the filter from `find_service_filter`.
"""

import dataclasses
import functools
from collections.abc import Iterable

from aiohttp import web

from rollbook.model.identifiers import ServiceKey
from rollbook_common.net.http_fast_path import FastPathRequest
from rollbook_common.program.pacing import paced
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.parameters import build_service_key
from rollbook_registry.api.declarations.route_types import (
    FastPathReply,
    ImmediateHandler,
    ParameterValues,
    Route,
)
from rollbook_registry.auth.core.config_access import READ, WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service
from rollbook_registry.naming.model.services import Service
from rollbook_registry.storage.core.preconditions import UNCONDITIONAL, Precondition


def protect_routes(routes: list[Route], access: ServiceAccess) -> list[Route]:
    """Add the permission checks to routes. Without ``--service-roles``, the routes are returned unchanged."""
    return [_protect_route(route, access) for route in routes] if access.is_enforced else routes


async def find_service_filter(request: ApiRequest) -> ServiceFilter:
    access = request.service_access
    return any_service if access is None else access.authorize_listing(await request.authenticate())


async def read_precondition(request: ApiRequest, key: ServiceKey) -> Precondition:
    """Return the precondition for a write to one of a service's records.

    The precondition is ignored if the caller has write-only access. To that caller, every record appears to
    be absent, and a failed precondition would reveal something about the record.
    """
    access = request.service_access
    if access is not None and not access.can_access(await request.authenticate(), key, READ):
        return UNCONDITIONAL
    return Precondition.from_headers(request.headers)


async def prepare_filter(can_read: ServiceFilter, services: Iterable[Service]) -> ServiceFilter:
    """Fill a filter's cache in small steps, so that a scan which cannot pause does not match any patterns."""
    if can_read is not any_service:
        async for service in paced(list(services)):
            can_read(service.key)
    return can_read


def _protect_route(route: Route, access: ServiceAccess) -> Route:
    names_service = "{service}" in route.path
    needed = READ if route.method == "GET" else WRITE
    make_handler = route.make_fast_path_handler

    @functools.wraps(route.handler)
    async def handle(request: ApiRequest, values: ParameterValues) -> web.StreamResponse:
        request.service_access = access
        if not names_service:
            return await route.handler(request, values)
        identity, key = await request.authenticate(), build_service_key(values)
        access.check_access(identity, key, needed)
        response = await route.handler(request, values)
        if needed == READ:
            access.check_access(identity, key, READ)  # a role may have changed during a long poll
        return response

    if not names_service or make_handler is None:
        return dataclasses.replace(route, handler=handle)

    def make_checked_handler(values: ParameterValues) -> ImmediateHandler:
        key, handler = build_service_key(values), make_handler(values)

        def handle_if_allowed(request: FastPathRequest, identity: ClientIdentity) -> FastPathReply:
            return handler(request, identity) if access.can_access(identity, key, needed) else None

        return handle_if_allowed

    return dataclasses.replace(route, handler=handle, make_fast_path_handler=make_checked_handler)

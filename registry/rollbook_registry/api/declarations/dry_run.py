"""The ``dry_run`` parameter, which validates a write to durable records without applying it."""

import dataclasses
import functools
from typing import Final

from aiohttp import web

from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.parameters import make_boolean_parameter
from rollbook_registry.api.declarations.route_types import (
    ImmediateHandler,
    ParameterValues,
    ResponseSpec,
    Route,
)
from rollbook_registry.storage.dry_run import begin_dry_run

DRY_RUN: Final = make_boolean_parameter(
    "dry_run",
    "Validates the request without writing anything. Returns 204 if the write would currently succeed, or "
    "the error that it would produce.",
)

_NO_CONTENT: Final = 204


def add_dry_run(route: Route) -> Route:
    """Add the ``dry_run`` parameter to a route, if its declaration allows dry runs."""
    if not route.allows_dry_run:
        return route
    handler, make_fast_path_handler = route.handler, route.make_fast_path_handler

    @functools.wraps(handler)
    async def handle(request: ApiRequest, values: ParameterValues) -> web.StreamResponse:
        if not values[DRY_RUN]:
            return await handler(request, values)
        with begin_dry_run():
            await handler(request, values)
        return web.Response(status=_NO_CONTENT)

    def make_handler(values: ParameterValues) -> ImmediateHandler:
        if values[DRY_RUN] or make_fast_path_handler is None:
            return lambda _, __: None
        return make_fast_path_handler(values)

    responses = route.responses
    if all(response.status != _NO_CONTENT for response in responses):
        responses += (ResponseSpec(_NO_CONTENT, "The dry run succeeded."),)
    return dataclasses.replace(
        route,
        handler=handle,
        make_fast_path_handler=make_fast_path_handler and make_handler,
        parameters=(*route.parameters, DRY_RUN),
        responses=responses,
    )

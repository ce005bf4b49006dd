"""Builds the read and write routes of durable records, and declares the field types that they share."""

from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web

from rollbook.model.limits import MAX_DESCRIPTION_LENGTH
from rollbook_registry.api.declarations import parameters, schemas
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.dry_run import allow_dry_run
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    RequestBody,
    ResponseSpec,
    Route,
    RouteParameter,
)

type Handler = Callable[[ApiRequest, ParameterValues], Awaitable[web.StreamResponse]]

type Description = Annotated[str, msgspec.Meta(extra_json_schema={"maxLength": MAX_DESCRIPTION_LENGTH})]
Metadata = Annotated[dict[str, str], msgspec.Meta(extra_json_schema=schemas.METADATA)]

_ETAG: Final = {"ETag": "A hash of the record. Send it in `If-Match` to make a write conditional."}


def _get_path_parameters(path: str) -> tuple[RouteParameter[Any], ...]:
    if "{namespace}" in path:
        return (parameters.NAMESPACE_IN_PATH,)
    key = (parameters.INSTANCE_KEY,) if "{key}" in path else ()
    return (*key, *parameters.SERVICE_PARAMETERS) if "{service}" in path else ()


def read_route(
    path: str,
    operation_id: str,
    handler: Handler,
    response: Any,
    description: str,
    *query: RouteParameter[Any],
    is_record: bool = True,
) -> Route:
    path_parameters = _get_path_parameters(path)
    headers = _ETAG if path_parameters and is_record else {}
    return Route(
        method="GET",
        path=path,
        handler=handler,
        operation_id=operation_id,
        parameters=(*path_parameters, *query),
        responses=(ResponseSpec(status=200, description=description, type=response, headers=headers),),
        extra_error_codes=(*(("not_found",) if path_parameters else ()), "store_unavailable"),
    )


def write_route(
    method: str,
    path: str,
    operation_id: str,
    handler: Handler,
    response: Any,
    description: str,
    *errors: str,
    body: RequestBody | None = None,
) -> Route:
    status = 204 if response is None else 200
    if method in {"PUT", "DELETE"}:
        errors = (*errors, "precondition_failed", "conflict")
    route = Route(
        method=method,
        path=path,
        handler=handler,
        operation_id=operation_id,
        parameters=_get_path_parameters(path),
        body=body,
        responses=(ResponseSpec(status=status, description=description, type=response),),
        extra_error_codes=(*errors, "store_unavailable", "not_supported"),
        requires_write_access=True,
    )
    return allow_dry_run(route)

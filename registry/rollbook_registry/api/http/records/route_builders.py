"""Decorators that declare the routes of durable records, and the field types that the records share."""

from collections.abc import Callable
from typing import Annotated, Any, Final

import msgspec

from rollbook.model.limits import MAX_DESCRIPTION_LENGTH
from rollbook_registry.api.declarations import parameters, schemas
from rollbook_registry.api.declarations.route_types import (
    HandlerMethod,
    RequestBody,
    ResponseSpec,
    RouteAccess,
    RouteParameter,
    route,
)

type Description = Annotated[str, msgspec.Meta(extra_json_schema={"maxLength": MAX_DESCRIPTION_LENGTH})]
Metadata = Annotated[dict[str, str], msgspec.Meta(extra_json_schema=schemas.METADATA)]

_ETAG: Final = {"ETag": "A hash of the record. Send it in `If-Match` to make a write conditional."}


def _get_path_parameters(path: str) -> tuple[RouteParameter[Any], ...]:
    if "{namespace}" in path:
        return (parameters.NAMESPACE_IN_PATH,)
    key = (parameters.INSTANCE_KEY,) if "{key}" in path else ()
    return (*key, *parameters.SERVICE_PARAMETERS) if "{service}" in path else ()


def read_route[H: HandlerMethod](
    path: str,
    operation_id: str,
    response: Any,
    description: str,
    *query: RouteParameter[Any],
    is_record: bool = True,
) -> Callable[[H], H]:
    path_parameters = _get_path_parameters(path)
    headers = _ETAG if path_parameters and is_record else {}
    return route(
        "GET",
        path,
        ResponseSpec(200, description, type=response, headers=headers),
        operation_id=operation_id,
        parameters=(*path_parameters, *query),
        access=RouteAccess.READ_RECORDS,
        extra_error_codes=("not_found",) if path_parameters else (),
    )


def write_route[H: HandlerMethod](
    method: str,
    path: str,
    response: Any,
    description: str,
    *errors: str,
    body: RequestBody | None = None,
    operation_id: str = "",
) -> Callable[[H], H]:
    status = 204 if response is None else 200
    if method in {"PUT", "DELETE"}:
        errors = (*errors, "precondition_failed")
    return route(
        method,
        path,
        ResponseSpec(status, description, type=response),
        operation_id=operation_id,
        parameters=_get_path_parameters(path),
        body=body,
        access=RouteAccess.WRITE_RECORDS,
        extra_error_codes=errors,
        allows_dry_run=True,
    )

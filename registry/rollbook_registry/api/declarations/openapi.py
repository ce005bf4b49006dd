"""Generates the OpenAPI 3.1 document from the route declarations.

Schemas are derived from the msgspec types of request and response bodies, and descriptions come from
docstrings. Generated clients name their methods and types after the operation IDs and schema names, so
renaming one of those types or an operation changes the clients too.
"""

import functools
import inspect
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

import rollbook
from rollbook.errors import HTTP_STATUS_BY_CODE, PROBLEM_CONTENT_TYPE, Problem, ProblemDetails
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import (
    JSON,
    ParameterValues,
    ResponseSpec,
    Route,
    RouteParameter,
)

OPENAPI_VERSION: Final = "3.1.0"
OPENAPI_PATH: Final = "/openapi.json"

_SCHEMA_REF: Final = "#/components/schemas/{name}"
_PROBLEM_REF: Final = _SCHEMA_REF.format(name="ProblemDetails")
_NO_AUTHENTICATION: Final[dict[str, list[str]]] = {}


type JsonSchema = dict[str, Any]


def add_openapi_route(routes: Sequence[Route]) -> list[Route]:
    """Return the given routes plus the route that serves their OpenAPI document."""

    @functools.cache
    def encode_document() -> bytes:
        return msgspec.json.encode(build_openapi_document(everything))

    async def openapi(_: ApiRequest, __: ParameterValues) -> web.Response:
        """Get the OpenAPI 3.1 document for this API."""
        return web.Response(body=encode_document(), content_type=JSON)

    everything = [
        *routes,
        Route(
            "GET",
            OPENAPI_PATH,
            handler=openapi,
            responses=(ResponseSpec(200, "The OpenAPI document.", type=dict[str, Any]),),
        ),
    ]
    return everything


def build_openapi_document(routes: Sequence[Route]) -> dict[str, Any]:
    types = [ProblemDetails, *_collect_body_types(routes)]
    schemas, components = msgspec.json.schema_components(types, ref_template=_SCHEMA_REF)
    by_type = dict(zip(map(_make_type_key, types), schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        operation = _describe_operation(route, lambda type_: by_type[_make_type_key(type_)])
        paths.setdefault(route.path, {})[route.method.lower()] = operation
    return {
        "openapi": OPENAPI_VERSION,
        "info": {
            "title": "Rollbook registry",
            "version": rollbook.__version__,
            "summary": "A Nacos-compatible service discovery and configuration server for Kubernetes.",
            "license": {"name": "Apache License 2.0", "identifier": "Apache-2.0"},
        },
        # A relative URL resolves to whichever registry served the document.
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A Kubernetes service account token with the audience `rollbook`, if the "
                    "registry runs with `--auth kubernetes`. With `--auth users`, send the `accessToken` "
                    "from a login, or use HTTP Basic authentication.",
                }
            },
        },
    }


def _collect_body_types(routes: Iterable[Route]) -> list[Any]:
    found: dict[str, Any] = {}
    for route in routes:
        for type_ in (route.body.type if route.body else None, *(a.type for a in route.responses)):
            if type_ is not None:
                found[_make_type_key(type_)] = type_
    return list(found.values())


def _make_type_key(type_: Any) -> str:
    # Some parameterized types are unhashable, so the type itself cannot be a dictionary key.
    return repr(type_)


def _describe_operation(route: Route, get_schema: Callable[[Any], JsonSchema]) -> dict[str, Any]:
    summary, _, more = inspect.cleandoc(route.handler.__doc__ or "").partition("\n")
    operation: dict[str, Any] = {
        "operationId": route.operation_id or route.handler.__name__,
        "summary": summary.rstrip("."),
        "responses": {
            str(answer.status): _describe_response(answer, get_schema) for answer in route.responses
        },
    }
    if more.strip():
        operation["description"] = more.strip()
    if route.parameters:
        operation["parameters"] = [_describe_parameter(p) for p in route.parameters]
    if route.body is not None:
        form = get_schema(route.body.type)
        media: dict[str, Any] = {
            "schema": {"allOf": [form, dict(route.body.additional_schema)]}
            if route.body.additional_schema
            else form
        }
        if route.body.example is not None:
            media["example"] = msgspec.to_builtins(route.body.example)
        operation["requestBody"] = {
            "description": route.body.description,
            "required": route.body.required,
            "content": {route.body.content_type: media},
        }
    if route.access.needs_authentication:
        # The token is listed as optional because the --auth setting decides whether it is required.
        operation["security"] = [{"token": []}, _NO_AUTHENTICATION]
    by_status: dict[int, list[str]] = {}
    for code in route.error_codes:
        by_status.setdefault(int(HTTP_STATUS_BY_CODE[code]), []).append(code)
    for status, codes in sorted(by_status.items()):
        operation["responses"].setdefault(str(status), {"description": "", "content": {}})
        response = operation["responses"][str(status)]
        response["description"] = " ".join(
            filter(None, (response["description"], _format_error_codes(codes)))
        )
        response["content"][PROBLEM_CONTENT_TYPE] = _describe_errors(status, codes)
    return operation


def _describe_parameter(parameter: RouteParameter[Any]) -> dict[str, Any]:
    described = {
        "name": parameter.name,
        "in": parameter.location,
        "description": parameter.description,
        "required": parameter.is_required or parameter.location == "path",
        "schema": dict(parameter.schema),
    }
    if parameter.example is not None:
        described["example"] = parameter.example
    return described


def _describe_response(spec: ResponseSpec, get_schema: Callable[[Any], JsonSchema]) -> dict[str, Any]:
    response: dict[str, Any] = {"description": spec.description}
    if spec.type is not None:
        media: dict[str, Any] = {"schema": get_schema(spec.type)}
        if spec.example is not None:
            media["example"] = msgspec.to_builtins(spec.example)
        response["content"] = {spec.content_type: media}
    if spec.headers:
        response["headers"] = {
            name: {"description": about, "schema": {"type": "string"}, "required": True}
            for name, about in spec.headers.items()
        }
    return response


def _format_error_codes(codes: Iterable[str]) -> str:
    return f"An error with the code {' or '.join(f'`{code}`' for code in codes)}."


def _describe_errors(status: int, codes: Sequence[str]) -> dict[str, Any]:
    return {
        "schema": {
            "allOf": [
                {"$ref": _PROBLEM_REF},
                {"properties": {"code": {"enum": list(codes)}, "status": {"const": status}}},
            ]
        },
        "examples": {
            code: {"value": msgspec.to_builtins(Problem(code, "A description of the error.").details())}
            for code in codes
        },
    }

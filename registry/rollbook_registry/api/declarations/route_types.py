"""Declarative definitions of HTTP routes.

A :class:`Route` describes an endpoint's parameters, body, responses, and errors. The aiohttp application, the
fast path, the console, and ``/openapi.json`` all work from this one description. To add an endpoint, add a
method with a docstring to an API class, and decorate it with `route`.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property
from types import MethodType
from typing import Any, Final, Literal, NamedTuple, TypedDict, Unpack

from aiohttp import web

from rollbook.errors import bad_value, unknown_query_parameter
from rollbook_common.net.aiohttp_internals import SharedBodyResponse
from rollbook_common.net.http_fast_path import FastPathRequest
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.auth.core.identity import ClientIdentity

JSON: Final = "application/json"
TEXT: Final = "text/plain"

_MAX_COPIED_BODY: Final = 16 * 1024

_ROUTE_ATTRIBUTE: Final = "declared_route"


@dataclass(frozen=True, kw_only=True, eq=False)
class RouteParameter[T]:
    """A path or query parameter.

    Attributes:
        schema: The JSON Schema for ``/openapi.json``. It must allow every value that ``parse_value`` accepts.
        parse_value: Converts the raw string, and raises a ``bad_value`` error if it is invalid.
        example: A valid value, as it would appear in a URL.
        is_required: Whether ``/openapi.json`` marks a query parameter as required. The handler enforces this.
    """

    name: str
    description: str
    schema: Mapping[str, Any]
    parse_value: Callable[[str], T]
    default: T
    location: Literal["query", "path"] = "query"
    example: str | None = None
    is_required: bool = False


class ParameterValues:
    """A request's parsed parameters. Indexing by parameter, as in ``values[PAGE]``, preserves the type."""

    __slots__ = ("_by_parameter",)

    def __init__(self, values: dict[RouteParameter[Any], Any]) -> None:
        self._by_parameter = values

    def __getitem__[T](self, parameter: RouteParameter[T]) -> T:
        value: T = self._by_parameter.get(parameter, parameter.default)
        return value


class HttpReply(NamedTuple):
    """A response that either the fast path or aiohttp can send.

    ``etag`` must include its quotes. ``headers`` contains any headers other than ``ETag`` and
    ``Content-Type``.
    """

    status: int
    body: bytes = b""
    etag: str = ""
    content_type: str = JSON
    headers: tuple[tuple[str, str], ...] = ()

    def __repr__(self) -> str:
        return f"HttpReply({self.status})"  # the body may contain secrets

    def make_aiohttp_response(self) -> web.Response:
        headers = dict(self.headers)
        if self.etag:
            headers["ETag"] = self.etag
        if self.body:
            headers["Content-Type"] = self.content_type
        make_response = SharedBodyResponse if len(self.body) > _MAX_COPIED_BODY else web.Response
        return make_response(status=self.status, body=self.body or None, headers=headers)


type FastPathReply = HttpReply | Awaitable[HttpReply] | None

type ImmediateHandler = Callable[[FastPathRequest, ClientIdentity], FastPathReply]
"""A handler that serves a request on the fast path.

To hand the request over to aiohttp, the handler returns ``None`` or raises a ``Problem`` before causing any
side effects. Once it returns an awaitable, there is no fallback: the awaitable's reply or ``Problem`` is sent
to the client.
"""


@dataclass(frozen=True, kw_only=True)
class RequestBody:
    type: type
    description: str
    content_type: str = JSON
    required: bool = True
    example: object = None
    additional_schema: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class ResponseSpec:
    status: int
    description: str
    type: Any = None
    content_type: str = JSON
    headers: Mapping[str, str] = field(default_factory=dict)
    example: object = None


class RouteAccess(Enum):
    """The access that a route needs. The value of each member lists the errors that this access can cause.

    This only describes the route in ``/openapi.json``. The handler must still check the client's permissions.
    """

    PUBLIC = ()
    AUTHENTICATED = ("unauthenticated", "token_expired", "forbidden")
    ACCOUNTS = (*AUTHENTICATED, "store_unavailable", "conflict")
    READ_RECORDS = ("store_unavailable",)
    WRITE_RECORDS = (*AUTHENTICATED, "store_unavailable", "not_supported", "conflict")
    READ_CONFIGS = (*AUTHENTICATED, "store_unavailable", "not_supported")
    WRITE_CONFIGS = (*READ_CONFIGS, "precondition_failed", "conflict", "limit_reached")

    @property
    def needs_authentication(self) -> bool:
        """Whether the route checks the client's permissions even when instance lists are public."""
        return "unauthenticated" in self.value


@dataclass(frozen=True)
class Route:
    """An endpoint, identified by its HTTP method and path.

    Attributes:
        method: The HTTP method. A ``GET`` route also serves ``HEAD``.
        handler: Serves both HTTP clients and the console. In ``/openapi.json``, the first line of its
            docstring becomes the summary and the rest becomes the description.
        responses: The possible responses, apart from problem details.
        extra_error_codes: Error codes specific to this route. The codes for its ``access``, for invalid
            input, and for general failures are added automatically.
        allows_dry_run: Whether the route accepts the ``dry_run`` parameter. A dry run suppresses only writes
            to durable records, so a handler with any other side effects must check the parameter itself.
        make_fast_path_handler: Builds a fast path handler from the parsed parameters. The result is cached
            and reused for all requests with the same request line.
        operation_id: The route's unique name, which defaults to the name of the handler. The console calls
            routes by this name. It is also the ``operationId`` in ``/openapi.json``, unless `openapi` maps it
            to a previously released ID. Generated clients depend on the published IDs.
    """

    method: str
    path: str
    handler: Callable[[ApiRequest, ParameterValues], Awaitable[web.StreamResponse]]
    responses: tuple[ResponseSpec, ...]
    parameters: tuple[RouteParameter[Any], ...] = ()
    body: RequestBody | None = None
    access: RouteAccess = RouteAccess.PUBLIC
    extra_error_codes: tuple[str, ...] = ()
    allows_dry_run: bool = False
    ignores_unknown_parameters: bool = False
    make_fast_path_handler: Callable[[ParameterValues], ImmediateHandler] | None = None
    operation_id: str = ""

    @property
    def error_codes(self) -> tuple[str, ...]:
        codes = dict.fromkeys((*self.access.value, *self.extra_error_codes))
        if self.parameters or self.body is not None or not self.ignores_unknown_parameters:
            codes["bad_value"] = None
        if self.body is not None:
            codes.update(dict.fromkeys(("too_large", "too_slow")))
        # These errors can occur on any route.
        codes.update(dict.fromkeys(("head_too_large", "registry_full", "tls_required", "internal")))
        return tuple(codes)

    def parse_parameters(
        self, path: Mapping[str, str], query: Collection[tuple[str, str]]
    ) -> ParameterValues:
        values = {}
        for name, text in query:
            parameter = self._query_parameters.get(name)
            if parameter is None:
                if self.ignores_unknown_parameters:
                    continue
                raise unknown_query_parameter(name, self._query_parameters)
            if parameter in values:
                raise bad_value(name, [text for other, text in query if other == name], "a single value")
            values[parameter] = parameter.parse_value(text)
        for name, text in path.items():
            parameter = self._path_parameters[name]
            values[parameter] = parameter.parse_value(text)
        return ParameterValues(values)

    @cached_property
    def _query_parameters(self) -> dict[str, RouteParameter[Any]]:
        return {p.name: p for p in self.parameters if p.location == "query"}

    @cached_property
    def _path_parameters(self) -> dict[str, RouteParameter[Any]]:
        return {p.name: p for p in self.parameters if p.location == "path"}


type HandlerMethod = Callable[..., Awaitable[web.StreamResponse]]


class _RouteOptions(TypedDict, total=False):
    operation_id: str
    parameters: tuple[RouteParameter[Any], ...]
    body: RequestBody | None
    access: RouteAccess
    extra_error_codes: tuple[str, ...]
    allows_dry_run: bool
    ignores_unknown_parameters: bool


def route[H: HandlerMethod](
    method: str, path: str, *responses: ResponseSpec, **options: Unpack[_RouteOptions]
) -> Callable[[H], H]:
    """Declare the route that a method of an API class serves. `Route` describes the arguments."""

    def declare(handler: H) -> H:
        setattr(handler, _ROUTE_ATTRIBUTE, Route(method, path, handler, responses, **options))
        return handler

    return declare


def fast_path_for[M: Callable[..., ImmediateHandler]](handler: HandlerMethod) -> Callable[[M], M]:
    """Declare that a method builds the fast path handler for the route that ``handler`` serves."""

    def declare(make_handler: M) -> M:
        declared = getattr(handler, _ROUTE_ATTRIBUTE)
        setattr(handler, _ROUTE_ATTRIBUTE, replace(declared, make_fast_path_handler=make_handler))
        return make_handler

    return declare


def collect_routes(*apis: object) -> list[Route]:
    """Return the routes that each API object's class declares, with the handlers bound to that object.

    Routes are matched and documented in the order in which they are returned. The routes of one class are in
    the same order as its methods.
    """
    routes = []
    for api in apis:
        for member in vars(type(api)).values():
            declared: Route | None = getattr(member, _ROUTE_ATTRIBUTE, None)
            if declared is None:
                continue
            bound = replace(declared, handler=MethodType(declared.handler, api))
            if declared.make_fast_path_handler is not None:
                make_handler = MethodType(declared.make_fast_path_handler, api)
                bound = replace(bound, make_fast_path_handler=make_handler)
            routes.append(bound)
    return routes

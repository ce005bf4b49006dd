"""Request handling that is shared by all of the registry's HTTP APIs.

Every aiohttp request passes through the :func:`handle_errors` middleware, which applies the common access
checks and converts exceptions to responses. Handlers therefore report errors by raising ``Problem``. This
module also provides helpers for authenticating a request and reading its body.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, cast

import msgspec
import structlog
from aiohttp import Payload, web

from rollbook.errors import PROBLEM_CONTENT_TYPE, Problem, bad_value
from rollbook.model.limits import MAX_BODY_BYTES
from rollbook.model.records import EPOCH_HEADER
from rollbook_common.api.rejections import PROBE_HEADER
from rollbook_common.net.aiohttp_internals import discard_request_data
from rollbook_common.net.browser_origin import check_browser_origin, is_allowed_host
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations.api_request import make_large_body_error
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.serving.json_stream import MAX_BUFFERED_BYTES
from rollbook_registry.auth.audit import get_audited_request
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_CLIENT,
    CURRENT_IDENTITY,
    UNRESTRICTED_CLIENT,
    ClientIdentity,
)
from rollbook_registry.runtime.availability import Availability
from rollbook_registry.transport.core.unsent_responses import LARGE_RESPONSE_BYTES
from rollbook_registry.transport.http_connection import RegistryHttpConnection, get_connection
from rollbook_registry.transport.relay_handshakes import WEBSOCKET_KEY

log = structlog.get_logger("rollbook.api")

dump_json: Final = msgspec.json.Encoder().encode

ALWAYS_AVAILABLE_PATHS: Final = frozenset({"/healthz", "/readyz", "/metrics", "/cluster", "/peers"})


CONTEXT_KEY: Final = web.AppKey("context", ApiContext)
AUTHENTICATOR_KEY: Final[web.AppKey[Authenticator | None]] = web.AppKey("authenticator")

AVAILABILITY_KEY: Final = web.AppKey("availability", Availability)

KNOWN_HOSTS_KEY: Final[web.AppKey[frozenset[str] | None]] = web.AppKey("known_hosts")

IDENTITY_KEY: Final = web.RequestKey("identity", ClientIdentity)
"""The identity of a client that the console has already authenticated. It takes precedence over headers."""

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
type ErrorEncoder = Callable[[web.Request, Problem], web.Response]

# Error encoders for APIs that have their own error format, keyed by the first path segment.
ERROR_ENCODERS_KEY: Final[web.AppKey[dict[str, ErrorEncoder]]] = web.AppKey("error_encoders", dict)

# Close the connection after these errors, because the next bytes could be the rest of an unread body rather
# than a new request. After `not_ready`, a new connection also gives a Service the chance to pick another
# replica.
_ERRORS_THAT_CLOSE: Final = {"not_ready", "too_slow", "registry_full", "tls_required"}

_MAX_EPOCH_DIGITS: Final = 18

_ERROR_CODE_OF_STATUS: Final = {404: "not_found", 405: "method_not_allowed", 413: "too_large"}


def make_application(
    context: ApiContext, authenticator: Authenticator | None, availability: Availability
) -> web.Application:
    """Create the aiohttp application for one port. The caller adds the routes."""
    application = web.Application(middlewares=[handle_errors], client_max_size=MAX_BODY_BYTES)
    application[CONTEXT_KEY] = context
    application[AUTHENTICATOR_KEY] = authenticator
    application[ERROR_ENCODERS_KEY] = {}
    application[KNOWN_HOSTS_KEY] = context.settings.known_host_names
    application[AVAILABILITY_KEY] = availability
    return application


def make_problem_reply(problem: Problem) -> HttpReply:
    headers: tuple[tuple[str, str], ...] = ()
    if problem.status == web.HTTPUnauthorized.status_code:
        headers = (("WWW-Authenticate", "Bearer"),)
    elif problem.status in {429, 503}:
        headers = (("Retry-After", "1"),)
    return HttpReply(
        problem.status, dump_json(problem.details()), content_type=PROBLEM_CONTENT_TYPE, headers=headers
    )


def make_problem_response(problem: Problem) -> web.Response:
    return make_problem_reply(problem).make_aiohttp_response()


def record_http_rejection(request: web.Request, problem: Problem) -> None:
    """Report an error that may be a denial, unless it goes to a browser or ``rollbook doctor``."""
    agent = request.headers.get("User-Agent", "")
    if agent.startswith("Mozilla/") or PROBE_HEADER in request.headers:
        return
    context = request.app[CONTEXT_KEY]
    is_nacos = f"{request.path}/".startswith(context.settings.nacos_subtrees)
    if not (problem.setting or is_nacos or "Upgrade" in request.headers):
        return  # Callers of the native API see their errors, whereas a session retries in the background.
    if is_nacos and not context.settings.serves_nacos_http:
        problem = Problem(
            "not_supported", "the Nacos HTTP API is disabled (--nacos-http)", setting="--nacos-http"
        )
    context.metrics.rejections.record_rejection(problem, request.remote or "", agent)


def _make_error_response(request: web.Request, problem: Problem) -> web.Response:
    record_http_rejection(request, problem)
    encode_error = request.app[ERROR_ENCODERS_KEY].get(_first_path_segment(request))
    response = make_problem_response(problem) if encode_error is None else encode_error(request, problem)
    if problem.code in _ERRORS_THAT_CLOSE:
        response.force_close()
    return response


@web.middleware
async def handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Run the common checks, call the handler, and convert any exception to an error response.

    Errors are encoded as problem details unless the API has its own encoder. This middleware also notifies
    the connection when a request starts and ends.
    """
    connection = get_connection(request)
    try:
        _check_request(request, connection)
        await _check_read_access(request)
        response = await _call_handler(request, handler)
        if connection is not None and connection.refusal_error is not None:
            response.force_close()
        return response  # noqa: TRY300  # an else block would look like another error case
    except Problem as problem:
        request.app[CONTEXT_KEY].metrics.count_refusal(problem.code)
        return _make_error_response(request, problem)
    except web.HTTPException as error:
        if error.status < web.HTTPBadRequest.status_code:
            raise
        code = _ERROR_CODE_OF_STATUS.get(error.status, "bad_value")
        detail = {
            "not_found": f"no endpoint exists at {request.path}",
            "method_not_allowed": f"method {request.method} is not allowed for {request.path}",
            "too_large": make_large_body_error(request.client_max_size).detail,
        }.get(code, error.reason)
        response = _make_error_response(request, Problem(code, detail))
        if "Allow" in error.headers:
            response.headers["Allow"] = error.headers["Allow"]
        return response
    except UnicodeEncodeError:
        # The handler tried to encode a string that includes a header value with invalid UTF-8.
        return _make_error_response(request, _find_undecodable_header(request))
    except Exception as error:
        # A client disconnect is not a server error, so do not log it. The response will never be sent.
        gone = request.transport is None or request.transport.is_closing()
        if not (gone and isinstance(error, ConnectionError)):
            log.exception("request_failed", method=request.method, path=request.path)
        return _make_error_response(
            request, Problem("internal", "internal error; see the registry's log for details")
        )
    finally:
        if connection is not None:
            connection.end_request()


async def _call_handler(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Call the handler, and apply the limit of `UnsentResponses` if its response is large."""
    # aiohttp handles each request in a task, which ends when the response has been drained.
    task = cast("asyncio.Task[object]", asyncio.current_task())
    if request.content.total_bytes > LARGE_RESPONSE_BYTES or not request.content.is_eof():
        task.add_done_callback(lambda _: discard_request_data(request))
    response = await handler(request)
    body, size = _measure_body(response)
    if size <= LARGE_RESPONSE_BYTES or (connection := get_connection(request)) is None:
        return response
    unsent = connection.monitor.unsent
    task.add_done_callback(lambda _: unsent.release(connection, task))
    if request.method not in {"GET", "HEAD"}:
        # This request cannot be repeated, so it cannot wait. Reject it only if it has changed nothing.
        if not (unsent.has_room(connection, body, margin=size) or get_audited_request().has_effect):
            raise Problem("limit_reached", "too many large responses are waiting to be sent; try again later")
    elif not unsent.has_room(connection, body):
        del response, body
        await connection.wait_for_room(task, size)
        if connection.transport is None:
            raise ConnectionResetError
        response = await handler(request)
        body, size = _measure_body(response)
    connection.hold_response(task, body, size)
    # aiohttp keeps the response for as long as the connection stays open.
    task.add_done_callback(lambda _: setattr(response, "body", None))
    return response


def _measure_body(response: web.StreamResponse) -> tuple[object, int]:
    """Return a response's body and the memory that it takes. A stream keeps only its beginning in memory."""
    body = response.body if isinstance(response, web.Response) else None
    return body, MAX_BUFFERED_BYTES if isinstance(body, Payload) else len(body or b"")


def _find_undecodable_header(request: web.Request) -> Problem:
    for name, value in request.headers.items():
        if not _is_utf8(value):
            return bad_value(str(name), value, "valid UTF-8")
    return bad_value("request", request.path, "valid UTF-8")


def _is_utf8(value: str) -> bool:
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def _check_request(request: web.Request, connection: RegistryHttpConnection | None) -> None:
    """Raise a ``Problem`` if the request must be rejected before it reaches its handler.

    Cross-site browser requests are rejected with 403. Browsers send ``Origin`` with all such requests except
    for GETs whose response the page cannot read. With DNS rebinding, however, a page can read those responses
    too, so GET requests are also checked by their ``Host`` header.
    """
    if connection is not None:
        connection.begin_request(request)
    _check_get_host(request)
    key = request.headers.get("Sec-WebSocket-Key")
    if key is not None and not WEBSOCKET_KEY.fullmatch(key):
        raise bad_value("Sec-WebSocket-Key", key, "a base64-encoded 16-byte value")
    if key is not None and (version := request.headers.get("Sec-WebSocket-Version", "")) != "13":
        raise bad_value("Sec-WebSocket-Version", version, "13")
    if "Origin" in request.headers:
        headers = {name.lower(): value for name, value in request.raw_headers}
        hosts = request.app[KNOWN_HOSTS_KEY]
        if hosts is not None and is_allowed_host(headers.get(b"host"), hosts):
            # A user can open the console under a private name, such as `nacos.internal`, that is safe but not
            # listed in `hosts`. The check below accepts only listed names, so add this name. Otherwise, the
            # console could not submit its forms.
            hosts = hosts | {request.host.partition(":")[0].lower()}
        check_browser_origin(headers, hosts)
    reason = request.app[AVAILABILITY_KEY].description
    settings = request.app[CONTEXT_KEY].settings
    if reason and request.path not in ALWAYS_AVAILABLE_PATHS | settings.nacos_metrics_paths:
        raise Problem("not_ready", f"this registry {reason}; retry later or use another replica")


def _check_get_host(request: web.Request) -> None:
    hosts = request.app[KNOWN_HOSTS_KEY]
    if hosts is None or request.method not in {"GET", "HEAD"} or "Upgrade" in request.headers:
        return
    host = request.headers.get("Host", "").encode("utf-8", "surrogateescape")
    if not is_allowed_host(host, hosts):
        raise Problem(
            "forbidden",
            f"host {host.decode(errors='replace')[:80]!r} is not an allowed name for this registry; to "
            "allow it, set --allowed-hosts or ROLLBOOK_ALLOWED_HOSTS",
            field="Host",
            accepted="localhost, an IP address, a name without dots, or a name listed in --allowed-hosts",
        )


async def _check_read_access(request: web.Request) -> None:
    authenticator = request.app[AUTHENTICATOR_KEY]
    if authenticator is None or not authenticator.reads_need_login or request.path in ALWAYS_AVAILABLE_PATHS:
        return
    # APIs that have their own error encoder also handle their own authentication.
    if _first_path_segment(request) not in request.app[ERROR_ENCODERS_KEY]:
        permissions.check_can_read(await authenticate_request(request))


def _first_path_segment(request: web.Request) -> str:
    # The path may not contain a slash, as in "OPTIONS *", "CONNECT host:80", or "GET http://host".
    return request.path.partition("/")[2].partition("/")[0]


async def authenticate_request(request: web.Request) -> ClientIdentity:
    """Authenticate a request and return the client's identity.

    Requests from a superseded operator are rejected, because any record that it wrote would never be cleaned
    up.
    """
    _check_operator_epoch(request)
    identity = await _authenticate_headers(request)
    CURRENT_IDENTITY.set(identity)
    return identity


async def _authenticate_headers(request: web.Request) -> ClientIdentity:
    known: ClientIdentity | None = request.get(IDENTITY_KEY)
    if known is not None:
        return known
    authenticator = request.app[AUTHENTICATOR_KEY]
    if authenticator is None:
        return UNRESTRICTED_CLIENT
    header = request.headers.get("Authorization")
    if header is None:
        return ANONYMOUS_CLIENT
    return await authenticator.authenticate(header, request.remote or "")


def _check_operator_epoch(request: web.Request) -> None:
    epoch = request.headers.get(EPOCH_HEADER)
    if epoch is None:
        return
    if not (epoch.isascii() and epoch.isdigit() and len(epoch) <= _MAX_EPOCH_DIGITS):
        raise bad_value(EPOCH_HEADER, epoch, "a non-negative integer")
    request.app[CONTEXT_KEY].registry.catalog.operators.check_operator_epoch(int(epoch))


async def read_request_body(request: web.Request) -> bytes:
    """Read the request body, which must arrive within ``--request-timeout``."""
    encoding = request.headers.get("Content-Encoding", "identity")
    if encoding.lower() != "identity":
        raise bad_value("Content-Encoding", encoding, "identity, because compressed bodies are not supported")
    # The body usually arrives with the headers. In that case, skip the timer, which costs more than the read.
    if request.content.is_eof():
        return await request.read()
    if (request.content_length or 0) > request.client_max_size:
        raise web.HTTPRequestEntityTooLarge(request.client_max_size, request.content_length or 0)
    limit = request.app[CONTEXT_KEY].settings.request_timeout
    try:
        async with asyncio.timeout(limit):
            return await request.read()
    except TimeoutError:
        raise Problem(
            "too_slow", f"the request body was not received within {limit:g} s (--request-timeout)"
        ) from None


async def read_limited_body(request: web.Request, limit: int) -> bytes:
    """Read a body of up to ``limit`` bytes. If ``Content-Length`` is larger, reject it without reading."""
    if limit != request.client_max_size:
        request = request.clone(client_max_size=limit)
    try:
        return await read_request_body(request)
    except web.HTTPRequestEntityTooLarge:
        raise make_large_body_error(limit) from None


def make_json_response(
    value: object, *, status: int = 200, headers: dict[str, str] | None = None
) -> web.Response:
    return web.Response(
        status=status, body=dump_json(value), content_type="application/json", headers=headers
    )

"""Serves the requests that the HTTP fast path cannot handle, including all proxied requests.

This module imports aiohttp, so ``http_server`` loads it only when the first such request arrives.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from aiohttp import web

from rollbook.errors import Problem
from rollbook_common.net.aiohttp_internals import AiohttpConnection, ParserError
from rollbook_sidecar.transport.http_responses import PendingResponse, SidecarResponse, respond_with_problem

MAX_PROXY_HEADER_BYTES: Final = 32 * 1024
"""Maximum size of the start line and of each header in a proxied message.

The limit leaves room for large cookies and Kerberos tokens. If the proxy is disabled, aiohttp's default limit
applies.
"""


class RequestProxy(Protocol):
    """Recognizes the requests that are addressed to other services, and forwards them."""

    def is_proxy_request(self, target: str, /) -> bool: ...
    def __call__(self, request: web.BaseRequest, /) -> Awaitable[web.StreamResponse]: ...


class MalformedBodyError(Problem):
    """The HTTP parser failed partway through a request body."""

    def __init__(self, reason: str) -> None:
        super().__init__("bad_value", f"malformed HTTP request body: {reason}", field="request")


class SidecarAiohttpConnection(AiohttpConnection):
    """An aiohttp handler that responds to malformed requests with problem details instead of logging them.

    Attributes:
        half_closed: whether the client has finished sending. It may be waiting for a response, or it may have
            given up, because TCP does not distinguish the two.
        on_half_close: called when that happens.
    """

    __slots__ = ("half_closed", "on_half_close")

    unlogged_errors = (MalformedBodyError,)

    def __init__(self, manager: web.Server, **options: Any) -> None:
        super().__init__(manager, **options)
        self.half_closed = False
        self.on_half_close: Callable[[], None] | None = None

    def handle_half_close(self) -> None:
        """Finish the requests that have arrived, and then close the connection."""
        self.half_closed = True
        self.fail_request_body(MalformedBodyError("the body is incomplete"))
        self.close_after_last_response()
        if self.on_half_close is not None:
            self.on_half_close()

    def handle_parser_error(self, error: ParserError) -> None:
        # aiohttp queues the error response behind the current request. Fail that request's body, or a handler
        # that is reading it would wait forever.
        self.fail_request_body(MalformedBodyError(error.reason))

    def respond_to_parser_error(self, error: ParserError) -> web.Response:
        reason = error.reason
        if error.is_http2:
            problem = Problem(
                "not_supported",
                "the sidecar does not support HTTP/2 or gRPC",
                accepted="HTTP/1.1; for gRPC, call GET /services/{service}/pick and connect directly",
            )
        elif error.is_too_large:
            problem = Problem(
                "head_too_large", f"request line or headers too large: {reason}", field="request"
            )
        else:
            problem = Problem("bad_value", f"malformed HTTP request: {reason}", field="request")
        return to_aiohttp_problem(problem, close_connection=True)


class AiohttpServer:
    """Creates aiohttp handlers for connections that the fast-path server has already accepted."""

    def __init__(self, runner: web.BaseRunner, options: dict[str, Any]) -> None:
        self._runner = runner
        self._options = options

    def create_protocol(self) -> SidecarAiohttpConnection:
        server = self._runner.server
        if server is None:
            raise RuntimeError("the server has been shut down")
        return SidecarAiohttpConnection(server, loop=asyncio.get_running_loop(), **self._options)

    async def aclose(self) -> None:
        """Finish in-flight requests and close all connections."""
        await self._runner.cleanup()


async def start_aiohttp_server(
    handle_request: Callable[[web.BaseRequest, bytes], PendingResponse],
    proxy: RequestProxy | None,
    *,
    reject_headers: Callable[[dict[bytes, bytes]], SidecarResponse | None],
    max_body_bytes: int,
    shutdown_timeout: float,
) -> AiohttpServer:
    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        if proxy is not None and proxy.is_proxy_request(request.raw_path):
            return await proxy(request)
        try:
            body = await _read_limited_body(request, max_body_bytes)
        except MalformedBodyError as problem:
            return to_aiohttp_problem(problem, close_connection=True)
        headers = {name.lower(): value for name, value in request.raw_headers}
        response = reject_headers(headers) or handle_request(request, body)
        return to_aiohttp_response(response if isinstance(response, SidecarResponse) else await response)

    # Cancel the handler when its client disconnects.
    runner = web.ServerRunner(
        web.Server(handle, handler_cancellation=True, access_log=None),
        shutdown_timeout=shutdown_timeout,
    )
    await runner.setup()
    # Disable decompression, because the proxy must forward bodies unchanged.
    options: dict[str, Any] = {"access_log": None, "auto_decompress": False}
    if proxy is not None:
        options |= {"max_line_size": MAX_PROXY_HEADER_BYTES, "max_field_size": MAX_PROXY_HEADER_BYTES}
    return AiohttpServer(runner, options)


async def _read_limited_body(request: web.BaseRequest, max_bytes: int) -> bytes:
    """Read the request body, stopping as soon as it exceeds the size limit."""
    if not request.can_read_body:
        return b""
    body = b""
    while len(body) <= max_bytes and (part := await request.content.readany()):
        body += part
    return body


def to_aiohttp_response(response: SidecarResponse) -> web.Response:
    headers = dict(line.split(": ", 1) for line in response.header_lines.splitlines())
    return web.Response(status=response.status, headers=headers, body=response.body)


def to_aiohttp_problem(problem: Problem, *, close_connection: bool = False) -> web.Response:
    response = to_aiohttp_response(respond_with_problem(problem))
    if close_connection:
        response.force_close()
    return response

"""The HTTP server behind the lookup port and the hooks port.

Almost all requests are served by the fast path (:mod:`rollbook_common.net.http_fast_path`). aiohttp is
imported only when a request needs it, because it increases memory use by a third. The import takes a few
hundred milliseconds, so it runs in a thread.
"""

import asyncio
import contextlib
import importlib
import math
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Final, Protocol, cast

lazy from aiohttp import web

from rollbook.errors import Problem
from rollbook_common.net.browser_origin import check_browser_origin
from rollbook_common.net.http_fast_path import (
    FastPathConnection,
    FastPathParser,
    FastPathRequest,
    ResponseEncoder,
)
from rollbook_sidecar.transport.http_responses import PendingResponse, SidecarResponse, respond_with_problem
lazy from rollbook_sidecar.transport.aiohttp_server import (
    AiohttpServer,
    SidecarAiohttpConnection,
    start_aiohttp_server,
)

if TYPE_CHECKING:
    # A lazy import would be resolved as soon as the protocol below is defined, so every sidecar would load
    # aiohttp.
    from rollbook_sidecar.transport.aiohttp_server import RequestProxy

MAX_BODY_BYTES: Final = 4096
"""Maximum size of the body of a request that is not proxied."""

MAX_HALF_CLOSED_CONNECTIONS: Final = 128
"""Maximum number of half-closed connections. Any further half-close is treated as a disconnect.

Otherwise, clients that keep giving up on a hung service would use up the sidecar's file descriptors.
"""

SERVER_SHUTDOWN_TIMEOUT: Final = 2.0


class ListenError(Exception):
    """A server could not bind its address. The message names the address, the port and the relevant flag."""


class RequestHandler(Protocol):
    """Handles the requests for one server, whether they arrive through the fast path or through aiohttp."""

    proxy: RequestProxy | None
    """The handler for proxied requests, which always go through aiohttp."""

    def handle_fast_request(
        self, method: str, target: str, request: FastPathRequest, /
    ) -> PendingResponse: ...
    def handle_aiohttp_request(self, request: web.BaseRequest, body: bytes, /) -> PendingResponse: ...


class SidecarConnection(FastPathConnection):
    __slots__ = ("_server",)

    def __init__(self, server: SidecarHttpServer) -> None:
        super().__init__(server.parser)
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._server.add_connection(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.pop(self, None)
        self._server.half_closed.discard(self)
        super().connection_lost(exc)

    def eof_received(self) -> bool:  # type: ignore[override]  # asyncio keeps the connection open if true
        super().eof_received()
        protocol = cast("SidecarAiohttpConnection | None", self.aiohttp_protocol)
        proxy, half_closed = self._server.handler.proxy, self._server.half_closed
        if (
            self not in half_closed
            and len(half_closed) < MAX_HALF_CLOSED_CONNECTIONS
            and protocol is not None
            and proxy is not None
            and self.is_aiohttp_busy()
            and protocol.latest_request_target
            and proxy.is_proxy_request(protocol.latest_request_target)
        ):
            half_closed.add(self)
            protocol.handle_half_close()
        return self in half_closed

    def handle_request(self, request: FastPathRequest) -> bytes | Awaitable[bytes] | None:
        method, _, target = request.method_and_target.partition(" ")
        handler = self._server.handler
        # The fast path cannot encode a HEAD response, which has a Content-Length but no body.
        if method == "HEAD" or (handler.proxy is not None and handler.proxy.is_proxy_request(target)):
            return None
        if request.missing_bytes:
            return b""
        response = handler.handle_fast_request(method, target, request)
        if isinstance(response, SidecarResponse):
            return self._encode_response(response, request)
        return self._encode_later(response, request)

    def create_aiohttp_protocol(self) -> SidecarAiohttpConnection | Awaitable[SidecarAiohttpConnection]:
        created = self._server.create_aiohttp_protocol()
        if asyncio.iscoroutine(created) and self.transport is not None:
            # Leave a half-close unread until aiohttp has loaded and can handle it.
            self.transport.pause_reading()
        return created

    def _encode_response(self, response: SidecarResponse, request: FastPathRequest) -> bytes:
        return self._server.encoder.encode_response(*response, close_connection=request.head.should_close)

    async def _encode_later(self, response: Awaitable[SidecarResponse], request: FastPathRequest) -> bytes:
        return self._encode_response(await response, request)


class SidecarHttpServer:
    """An HTTP server that uses the fast path and loads aiohttp on demand.

    Args:
        allowed_hosts: names to accept in the ``Host`` header, in addition to ``localhost`` and IP addresses.
            Cross-site browser requests are rejected with 403 (see :func:`check_browser_origin`). ``None``
            disables both checks.
        extra_header: an additional request header to pass to the handler.
        max_connections: the connection limit. At the limit, a new connection evicts the oldest connection
            that is not waiting for a response.
    """

    def __init__(
        self,
        handler: RequestHandler,
        allowed_hosts: Collection[str] | None,
        *,
        extra_header: str = "",
        max_connections: float = math.inf,
    ) -> None:
        self.port = 0
        self.handler = handler
        self.encoder = ResponseEncoder()
        self.connections: dict[SidecarConnection, None] = {}
        """Open connections, ordered from oldest to newest."""
        self.half_closed: set[SidecarConnection] = set()
        self.parser = FastPathParser(
            max_body=MAX_BODY_BYTES,
            allow_close=True,
            extra_header=extra_header.lower().encode(),
            accepts_headers=lambda headers: self.reject_headers(headers) is None,
        )
        self._allowed_hosts = allowed_hosts
        self._max_connections = max_connections
        self._aiohttp_server: AiohttpServer | None = None
        self._loading: asyncio.Task[AiohttpServer] | None = None
        self._listener: asyncio.Server | None = None

    async def listen_on(self, host: str, port: int, flag: str) -> None:
        """Start listening. Port 0 selects a free port.

        Raises:
            ListenError: the port is in use, or the address does not belong to this machine.
        """
        self._listener = await open_listener(lambda: SidecarConnection(self), host=host, port=port, flag=flag)
        self.port = int(self._listener.sockets[0].getsockname()[1])

    async def aclose(self) -> None:
        """Stop listening, and give in-flight requests :data:`SERVER_SHUTDOWN_TIMEOUT` seconds to finish."""
        if self._listener is not None:
            self._listener.close()
        if self.connections:
            closing = [asyncio.create_task(each.finish_and_close()) for each in self.connections]
            _, late = await asyncio.wait(closing, timeout=SERVER_SHUTDOWN_TIMEOUT)
            for task in late:
                task.cancel()
        if self._loading is not None:
            with contextlib.suppress(Exception):  # a failure to load aiohttp has already been logged
                await (await self._loading).aclose()

    def reject_headers(self, headers: dict[bytes, bytes]) -> SidecarResponse | None:
        """Return an error response if the request fails :func:`check_browser_origin`, otherwise ``None``."""
        if self._allowed_hosts is None:
            return None
        try:
            check_browser_origin(headers, self._allowed_hosts)
        except Problem as problem:
            return respond_with_problem(problem)
        return None

    def add_connection(self, connection: SidecarConnection) -> None:
        if len(self.connections) >= self._max_connections:
            idle = next((each for each in self.connections if not each.is_preparing_response()), None)
            if idle is not None and idle.transport is not None:
                del self.connections[idle]
                idle.transport.abort()
        self.connections[connection] = None

    def create_aiohttp_protocol(self) -> SidecarAiohttpConnection | Awaitable[SidecarAiohttpConnection]:
        if self._aiohttp_server is not None:
            return self._aiohttp_server.create_protocol()
        return self._create_aiohttp_protocol_later()

    async def _create_aiohttp_protocol_later(self) -> SidecarAiohttpConnection:
        if self._loading is None:
            self._loading = asyncio.create_task(self._load_aiohttp_server(), name="aiohttp")
        # Shield the import, because other connections still need it if this one closes.
        self._aiohttp_server = await asyncio.shield(self._loading)
        return self._aiohttp_server.create_protocol()

    async def _load_aiohttp_server(self) -> AiohttpServer:
        try:
            return await _start_aiohttp_server(self)
        except Exception:
            # The import can fail temporarily if file descriptors run out, so let the next request retry.
            self._loading = None
            raise


async def open_listener(
    make_connection: Callable[[], asyncio.Protocol], *, host: str, port: int, flag: str
) -> asyncio.Server:
    try:
        return await asyncio.get_running_loop().create_server(make_connection, host, port, backlog=128)
    except OSError as error:
        raise ListenError(
            f"cannot listen on {host} port {port} ({flag}): {error.strerror or error}"
        ) from None


async def _start_aiohttp_server(server: SidecarHttpServer) -> AiohttpServer:
    await asyncio.to_thread(importlib.import_module, "rollbook_sidecar.transport.aiohttp_server")
    return await start_aiohttp_server(
        server.handler.handle_aiohttp_request,
        server.handler.proxy,
        reject_headers=server.reject_headers,
        max_body_bytes=MAX_BODY_BYTES,
        shutdown_timeout=SERVER_SHUTDOWN_TIMEOUT,
    )

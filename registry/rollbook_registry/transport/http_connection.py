"""Client connections on the HTTP and session ports.

Each connection first tries to serve a request on the fast path, which bypasses aiohttp, and hands all other
requests over to aiohttp. In both cases, it reports its progress to the connection monitor, which enforces
limits and timeouts.

Within an event loop iteration, the registry handles all requests first, then writes the responses, and then
pushes changes to subscribers.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec
import structlog
from aiohttp import web

from rollbook.errors import PROBLEM_CONTENT_TYPE, Problem
from rollbook_common.net.aiohttp_internals import AiohttpConnection, ParserError, get_request_protocol
from rollbook_common.net.http_fast_path import FastPathConnection, FastPathParser, FastPathRequest
from rollbook_registry.transport.connection_monitor import (
    LINGER_TIMEOUT,
    ConnectionMonitor,
    MonitoredConnection,
)
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.core.unsent_responses import LARGE_RESPONSE_BYTES
from rollbook_registry.transport.long_urls import RequestLineReader

log = structlog.get_logger("rollbook.connections")

MAX_BATCHED_RESPONSE: Final = 16 * 1024
"""Responses larger than this many bytes are sent immediately, so that they don't accumulate in memory."""

type UpgradeHandler = Callable[[RegistryHttpConnection, FastPathRequest], Awaitable[bytes] | None]


class RegistryHttpConnection(MonitoredConnection, FastPathConnection):
    """An HTTP connection from a client.

    Fast-path responses are held back until all requests in the current event loop iteration have been
    handled. Making a system call after each request would evict the CPU caches and take 15% more time.

    Args:
        batch: The connections that received a request in this iteration. All connections on a port share this
            list.
        commit: Journals the changes that fast-path requests have made. It runs before responses are sent.
        try_upgrade: Handles a WebSocket handshake, or returns ``None`` to leave it to aiohttp.

    Attributes:
        on_lost: Called when the connection closes.
        remaining_allowance: How many more bytes the client may send, or ``None`` if there is no limit.
    """

    __slots__ = (
        "_batch",
        "_cancel_handshake",
        "_commit",
        "_create_aiohttp_protocol",
        "_head_expected",
        "_idle_timeout",
        "_idle_timer",
        "_input_ignored",
        "_is_borrowed",
        "_is_idle",
        "_is_plaintext",
        "_last_response_at",
        "_linger_timer",
        "_loop",
        "_paths_despite_refusal",
        "_port_kind",
        "_try_handle_request",
        "_try_upgrade",
        "monitor",
        "on_lost",
        "refusal_error",
        "remaining_allowance",
    )

    # Finish requests even if the client disconnects, because it may send a write without waiting for the
    # response.
    finishes_requests = True

    def __init__(
        self,
        parser: FastPathParser,
        try_handle_request: Callable[[FastPathRequest], bytes | Awaitable[bytes] | None],
        create_aiohttp_protocol: Callable[[RegistryHttpConnection], RegistryAiohttpConnection],
        *,
        batch: list[RegistryHttpConnection],
        commit: Callable[[], None],
        monitor: ConnectionMonitor,
        port_kind: HttpPortKind,
        idle_timeout: float,
        try_upgrade: UpgradeHandler | None = None,
    ) -> None:
        super().__init__(parser)
        self.monitor_connection(monitor, port_kind)
        self._try_handle_request = try_handle_request
        self._try_upgrade = try_upgrade
        self._create_aiohttp_protocol = create_aiohttp_protocol
        self._batch = batch
        self._commit = commit
        self._loop = asyncio.get_running_loop()
        self._idle_timeout = idle_timeout
        self._idle_timer: asyncio.TimerHandle | None = None
        self._last_response_at = 0.0
        self._is_idle = False
        self._is_borrowed = False  # whether the connection counts toward a forwarded client's limit
        self._head_expected = True
        self._input_ignored = False
        self._linger_timer: asyncio.TimerHandle | None = None
        self._paths_despite_refusal = monitor.probe_paths
        self.on_lost: Callable[[], None] | None = None
        self.remaining_allowance: int | None = None

    # --- requests ----------------------------------------------------------------------------------------

    def handle_request(self, request: FastPathRequest) -> bytes | Awaitable[bytes] | None:
        if request.missing_bytes or self.refusal_error is not None:
            return None
        if request.head.handshake is not None:
            return self._start_upgrade(request)
        if not self._batch:
            # Schedule the responses ahead of any pushes that this request triggers, so that the publisher
            # doesn't wait for subscribers.
            self._loop.call_soon(_send_responses, self._batch, self._commit)
        self._batch.append(self)
        response = self._try_handle_request(request)
        if response is not None:
            is_large = type(response) is bytes and len(response) > LARGE_RESPONSE_BYTES
            if is_large and not self.monitor.unsent.has_room(self, response):
                return None  # Only reads have large responses here, so aiohttp can repeat the request.
            self._last_response_at = self._loop.time()
            if self._head_expected:
                self._note_request(is_probe=request.request_line in self.monitor.probe_lines)
        return response

    def _start_upgrade(self, request: FastPathRequest) -> Awaitable[bytes] | None:
        # Only `begin_request` can attribute a proxy's connection to its client.
        if (
            self._try_upgrade is None
            or self.aiohttp_protocol is not None
            or self.peer in self.monitor.proxies
        ):
            return None
        response = self._try_upgrade(self, request)
        if response is not None:
            self._note_request(is_probe=False)
        return response

    def _note_request(self, *, is_probe: bool) -> None:
        self._head_expected = False
        self.monitor.limiter.note_request_received(self)
        if is_probe:
            self.monitor.gate.note_probe(self.peer)

    def write_response(self, transport: asyncio.Transport, response: bytes) -> None:
        if len(response) <= MAX_BATCHED_RESPONSE:
            self.unsent_response = response
        else:
            self._commit()
            self.write_counted(transport.write, response)

    def write_counted(self, write: Callable[[bytes], None], data: bytes) -> None:
        """Call ``write``, and count a large response until the transport has drained it."""
        if len(data) > LARGE_RESPONSE_BYTES and not self._writing_paused:
            self.hold_response(self, data, len(data))
        write(data)
        if not self._writing_paused:
            self.monitor.unsent.release(self, self)

    def send_unsent_response(self) -> None:
        self._commit()
        super().send_unsent_response()

    def create_aiohttp_protocol(self) -> RegistryAiohttpConnection:
        return self._create_aiohttp_protocol(self)

    def send_to_aiohttp(self, data: bytes) -> None:
        if self._input_ignored:
            return
        if self._is_idle and self._head_expected:  # Both are true only at the start of the connection.
            self.monitor.wrong_protocols.check_first_bytes(data, self._port_kind, self.peer)
        if self.remaining_allowance is not None:
            self.remaining_allowance -= len(data)
            if self.remaining_allowance < 0:
                self.monitor.end_over_allowance(self)
                return
        super().send_to_aiohttp(data)
        if (
            self._is_idle
            and self.aiohttp_protocol is not None
            and not self.aiohttp_protocol.has_queued_requests()
        ):
            # A new request has started, but its headers are still incomplete.
            self._is_idle = False
            self._head_expected = True
            self.monitor.limiter.note_request_started(self, self.monitor.now)

    def stop_reading(self) -> None:
        """Ignore further input after a parse error. Otherwise aiohttp would buffer it without limit."""
        self._input_ignored = True
        if self.transport is not None:
            self.transport.pause_reading()

    def begin_request(self, request: web.BaseRequest) -> None:
        """Record that aiohttp has received a request's headers.

        Raises:
            Problem: If the connection is over a limit, or is in plaintext although TLS is required.
        """
        self._is_idle = False
        if self._head_expected:
            self._note_request(is_probe=request.path in self.monitor.probe_paths)
        error = self.refusal_error
        if error is None and self.monitor.has_proxies and self.peer in self.monitor.proxies:
            if error := self.monitor.check_source(request.remote or ""):
                raise error
            self._is_borrowed = True
            error = self.monitor.admit_forwarded_client(self, request.remote or "")
        if error is not None and request.path not in self._paths_despite_refusal:
            # Raise a copy, because the traceback of the original would refer back to this connection.
            raise error.replace()

    def end_request(self) -> None:
        if self._is_borrowed:
            self._is_borrowed = False
            self.monitor.limiter.release_client(self)
        self._is_idle = True
        self._last_response_at = self._loop.time()

    def mark_as_session(self) -> None:
        self._is_borrowed = False  # the client keeps the connection
        self.monitor.limiter.count_as_session(self)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        # Release aiohttp's parser and the upgrade request, which would otherwise stay in memory for as long
        # as the WebSocket is open.
        self._loop.call_soon(self.release_aiohttp_protocol)

    # --- asyncio callbacks -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self.transport is None or not self.begin_connection(self.transport):
            return
        self._is_idle = True
        self._last_response_at = self._loop.time()
        self._idle_timer = self._loop.call_later(self._idle_timeout, self._close_if_idle)

    def pause_writing(self) -> None:
        super().pause_writing()
        self.monitor.limiter.note_writing_blocked(self, self.monitor.now)

    def resume_writing(self) -> None:
        self.monitor.limiter.note_writing_resumed(self)
        self.monitor.unsent.release(self, self)
        super().resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.end_connection()
        for timer in (self._linger_timer, self._idle_timer):
            if timer is not None:
                timer.cancel()
        super().connection_lost(exc)
        if self.on_lost is not None:
            self.on_lost()

    # --- closing -----------------------------------------------------------------------------------------

    def refuse_requests(self, error: Problem) -> None:
        super().refuse_requests(error)
        self._paths_despite_refusal = frozenset()

    def close_with_error(self, transport: asyncio.Transport, error: Problem | None) -> None:
        self.send_unsent_response()
        if error is None or transport.is_closing() or self._linger_timer is not None:
            # close() would wait until the client has read everything.
            transport.abort()
            return
        transport.write(_encode_error_response(error))
        self._input_ignored = True
        if transport.can_write_eof():
            transport.write_eof()
        else:
            transport.close()  # TLS has no half-close, but keeps reading until the client closes too
        self._linger_timer = self._loop.call_later(LINGER_TIMEOUT, transport.abort)

    def _close_if_idle(self) -> None:
        now = self._loop.time()
        if self.is_aiohttp_busy():
            self._last_response_at = now
        remaining = self._last_response_at + self._idle_timeout - now
        if remaining > 0:
            self._idle_timer = self._loop.call_later(remaining, self._close_if_idle)
        elif self.transport is not None:
            self.transport.close()


def _send_responses(batch: list[RegistryHttpConnection], commit: Callable[[], None]) -> None:
    connections = batch.copy()
    batch.clear()
    commit()
    send = FastPathConnection.send_unsent_response  # The override would commit again for each connection.
    for connection in connections:
        send(connection)


class RegistryAiohttpConnection(AiohttpConnection):
    """The aiohttp protocol for a connection. It returns parse errors to the client without logging them."""

    __slots__ = ("_line_reader", "connection")

    def __init__(self, manager: web.Server, connection: RegistryHttpConnection, **options: Any) -> None:
        super().__init__(manager, **options)
        self.connection = connection
        self._line_reader: RequestLineReader | None = None

    def data_received(self, data: bytes) -> None:
        reader = self._line_reader
        if (
            self.expects_request_line
            and self.latest_request_body.is_eof()
            and RequestLineReader.is_needed(data)
            and not self.has_queued_requests()
            and (reader is None or not (reader.is_collecting or reader.has_long_url))
        ):
            monitor = self.connection.monitor
            reader = self._line_reader = RequestLineReader(
                monitor.url_budget, partial(monitor.reject_request, self.connection), monitor.nacos_subtrees
            )
        if reader is not None and reader.is_collecting and data:
            data = reader.feed(data)
            if reader.has_long_url:
                # The handler keeps the URL in memory even if the client disconnects.
                self.replace_raw_path(reader.restore_url, on_done=reader.release)
        super().data_received(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        # aiohttp would raise the error in a pending write, and its traceback would keep the body in a cycle.
        del exc
        super().connection_lost(None)
        if self._line_reader is not None and not self._line_reader.is_serving:
            self._line_reader.release()

    def handle_parser_error(self, error: ParserError) -> None:
        del error
        self.connection.stop_reading()

    def respond_to_parser_error(self, error: ParserError) -> web.Response:
        return self.connection.monitor.make_parse_error_response(error)

    def respond_to_exception(self, error: BaseException | None) -> web.Response | None:
        if isinstance(error, UnicodeEncodeError):
            # aiohttp raises this before any handler runs, when it echoes an invalid header in an error.
            return self.respond_to_parser_error(ParserError("a header is not valid UTF-8"))
        return None


def get_connection(request: web.BaseRequest) -> RegistryHttpConnection | None:
    """Return the request's connection, or ``None`` in tests that use a plain aiohttp server."""
    protocol = get_request_protocol(request)
    return protocol.connection if isinstance(protocol, RegistryAiohttpConnection) else None


def _encode_error_response(error: Problem) -> bytes:
    body = msgspec.json.encode(error.details())
    title = error.code.replace("_", " ")
    head = (
        f"HTTP/1.1 {error.status} {title}\r\nContent-Type: {PROBLEM_CONTENT_TYPE}\r\n"
        f"Content-Length: {len(body)}\r\nRetry-After: 1\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body

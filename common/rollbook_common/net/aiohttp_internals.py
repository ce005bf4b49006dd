"""Every use of an undocumented aiohttp API. Review this module before changing the supported aiohttp version.

The documented API cannot share a connection with the HTTP fast path, customize the response to malformed
HTTP, or parse a response without the overhead of the full client. Other modules derive from the classes here,
but must not use anything that these classes inherit from aiohttp, apart from the ``asyncio.Protocol`` methods
and ``transport``.
"""

import asyncio
import contextlib
import operator
import os
import re
from collections.abc import Awaitable, Callable, Iterable
from types import SimpleNamespace
from typing import Any, ClassVar, Final, NamedTuple, Protocol, cast

from aiohttp import EMPTY_PAYLOAD, ClientWebSocketResponse, MultipartReader, StreamReader, WSMsgType, web
from aiohttp._websocket.reader import WebSocketDataQueue, WebSocketReader
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import SERVER_SOFTWARE, HttpResponseParser, RawRequestMessage, RawResponseMessage
from aiohttp.http_exceptions import HttpProcessingError

SERVER_HEADER: Final = SERVER_SOFTWARE
"""The value of the ``Server`` header in aiohttp's responses."""

ServerProtocol = web.RequestHandler
"""The protocol of a server connection. Outside this module, treat it as an opaque value."""

ResponseHead = RawResponseMessage
"""The parsed status line and headers of a response."""

MalformedHttpError = HttpProcessingError
"""Raised by aiohttp's parsers. The reason is in ``message``."""

# These run for every request, so they avoid the cost of a Python function call.
get_request_protocol: Final[Callable[[web.BaseRequest], ServerProtocol]] = operator.attrgetter("protocol")
get_raw_writer: Final[Callable[[web.BaseRequest], Callable[[bytes], Awaitable[None]]]] = operator.attrgetter(
    "writer.write"
)

_NON_ASCII_BYTE: Final = re.compile(rb"[\x80-\xff]")

# Effectively disables aiohttp's keep-alive timeout. aiohttp does not see fast-path requests, so it would
# otherwise close a busy connection as idle.
_NEVER: Final = 10 * 365 * 86400.0

_RESPONSE_BUFFER_BYTES: Final = 64 * 1024
"""Response bytes to buffer for a slow reader before applying backpressure to the server."""

_MAX_RESPONSE_HEADERS: Final = 256


# --- reference cycles ------------------------------------------------------------------------------------


def drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks from an exception that has been handled, and from its causes.

    aiohttp stores exceptions in objects that their tracebacks refer to, which forms reference cycles.
    """
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


def release_websocket(socket: ClientWebSocketResponse | web.WebSocketResponse) -> None:
    """Break the reference cycles that errors have left in a WebSocket that is no longer in use."""
    drop_tracebacks(socket.exception())
    if (reader := socket._reader) is not None:  # noqa: SLF001
        drop_tracebacks(reader.exception())


# --- server connections ----------------------------------------------------------------------------------


class ParserError(NamedTuple):
    """Why aiohttp could not parse a request. ``is_http2`` means HTTP/2 with prior knowledge, as in gRPC."""

    reason: str
    is_too_large: bool = False
    is_http2: bool = False


def _describe_parser_error(message: str) -> ParserError:
    # Strip the request data that the message quotes.
    reason = message.partition("\n")[0].partition(" when reading")[0].strip().rstrip(":")
    return ParserError(
        reason,
        is_too_large="more than" in reason or "Too many" in reason,
        is_http2=reason == "Pause on PRI/Upgrade",
    )


class AiohttpConnection(web.RequestHandler):
    """The protocol that handles the requests that the HTTP fast path passes on.

    It works around two problems in the C parser of aiohttp 3.14:

    - The parser leaks the last trailer of a chunked message into the headers of the next message. The
      connection is therefore closed after a chunked request.
    - The parser rejects non-ASCII bytes in the request line, as sent by ``curl 'localhost/x?q=é'``. Such
      bytes are therefore percent-encoded before parsing.

    Attributes:
        expects_request_line: Whether the data that follows the latest request body starts a request line.
    """

    __slots__ = ("expects_request_line", "latest_request_body", "latest_request_target")

    unlogged_errors: ClassVar[tuple[type[Exception], ...]] = ()

    def __init__(self, manager: web.Server, **options: Any) -> None:
        super().__init__(manager, keepalive_timeout=_NEVER, **options)
        self._request_factory = _close_after_chunked_request(manager.request_factory)
        self.latest_request_body: StreamReader = EMPTY_PAYLOAD
        self.latest_request_target = ""
        self.expects_request_line = True

    def handle_parser_error(self, error: ParserError) -> None:
        """Called as soon as malformed HTTP arrives, possibly while earlier requests are being served."""

    def respond_to_parser_error(self, error: ParserError) -> web.Response:
        """Return the response to malformed HTTP, which is sent after all earlier responses."""
        raise NotImplementedError

    def respond_to_exception(self, error: BaseException | None) -> web.Response | None:  # noqa: ARG002
        """Return the response to an unhandled exception, or ``None`` to log it and respond with 500."""
        return None

    def is_idle(self) -> bool:
        """Return whether aiohttp has responded to all requests and is waiting for the next one."""
        return self._waiter is not None and not self._waiter.done()

    def has_queued_requests(self) -> bool:
        return bool(self._messages)

    def has_queued_input(self) -> bool:
        """Return whether further requests, or data for an upgraded connection, follow the current request."""
        return bool(self._messages or self._message_tail)

    def close_after_last_response(self) -> None:
        if not self._messages:
            self.close()
            return
        message, body = self._messages[-1]
        if isinstance(message, RawRequestMessage):
            self._messages[-1] = message._replace(should_close=True), body

    def fail_request_body(self, error: Exception) -> None:
        """Raise ``error`` in the handler that reads the latest request body, unless the body is complete."""
        if not self.latest_request_body.is_eof():
            self.latest_request_body.set_exception(error)

    def replace_raw_path(self, find_path: Callable[[str], str | None], on_done: Callable[[], None]) -> None:
        """Replace the ``raw_path`` of an upcoming request, and close the connection after its response.

        Args:
            find_path: Returns the replacement for a parsed path, or ``None`` to leave that request unchanged.
            on_done: Called when the request's handler has finished, which may be after a disconnect.
        """
        make_request = self._request_factory
        if make_request is None:
            return

        def make(message: RawRequestMessage, *rest: Any) -> web.BaseRequest:
            path = find_path(message.path)
            if path is None:
                return make_request(message, *rest)
            request = make_request(message._replace(path=path, should_close=True), *rest)
            request.task.add_done_callback(lambda _: on_done())
            return request

        self._request_factory = make

    def data_received(self, data: bytes) -> None:
        if self.expects_request_line and self.latest_request_body.is_eof():
            if not data.isascii():
                line, end, rest = data.partition(b"\n")
                data = _NON_ASCII_BYTE.sub(lambda byte: b"%%%02X" % ord(byte[0]), line) + end + rest
            self.expects_request_line = b"\n" not in data
        super().data_received(data)
        if self._messages:
            message, body = self._messages[-1]
            if isinstance(message, RawRequestMessage):
                self.latest_request_body = body
                self.latest_request_target = message.path
                self.expects_request_line = True
            else:
                # Drop the traceback, because its frames refer to the received data and to this connection.
                message.exc.__traceback__ = None
                self.handle_parser_error(_describe_parser_error(message.message))
        if self._upgraded:
            self.expects_request_line = False

    def connection_lost(self, exc: BaseException | None) -> None:
        # A body that has failed stores its exception, whose traceback leads back to the body once a handler
        # has tried to read it. Break that reference cycle after the last handler has finished.
        request, task = self._current_request, self._task_handler
        body = self.latest_request_body if request is None else request.content
        if task is not None:
            task.add_done_callback(lambda _: drop_tracebacks(body.exception()))
        super().connection_lost(exc)
        # Break the reference cycle between the body and this connection.
        self.latest_request_body = EMPTY_PAYLOAD

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if status != web.HTTPBadRequest.status_code:
            response = self.respond_to_exception(exc)
            return super().handle_error(request, status, exc, message) if response is None else response
        if exc is not None:
            # Drop the traceback, because its frames keep the received data in memory.
            exc.__traceback__ = None
        return self.respond_to_parser_error(_describe_parser_error(message or ""))

    def log_exception(self, *args: Any, **options: Any) -> None:
        if not isinstance(options.get("exc_info"), self.unlogged_errors):
            super().log_exception(*args, **options)


def _close_after_chunked_request(
    make_request: Callable[..., web.BaseRequest],
) -> Callable[..., web.BaseRequest]:
    def make(message: RawRequestMessage, *rest: Any) -> web.BaseRequest:
        return make_request(message._replace(should_close=True) if message.chunked else message, *rest)

    return make


def override_remote_address(server: web.Server, find_address: Callable[[web.BaseRequest], str]) -> None:
    """Replace the ``remote`` attribute of every request before any middleware sees it.

    This affects only connections that are created afterward. aiohttp resets the attribute in a clone of a
    request unless it is passed again.
    """
    make_request = server.request_factory

    def make(*args: Any) -> web.BaseRequest:
        request = make_request(*args)
        if not request.headers:  # the placeholder for malformed HTTP has a plain, empty dictionary here
            return request
        address = find_address(request)
        return request if address == request.remote else request.clone(remote=address)

    server.request_factory = make


# --- bypassing aiohttp after a request has been parsed ---------------------------------------------------


class SharedBodyResponse(web.Response):
    """A response whose body is not copied. aiohttp normally joins the body with the headers."""

    _send_headers_immediately = True


class AlreadySentResponse(web.StreamResponse):
    """A placeholder for a response that was already written. It only controls connection keep-alive."""

    def __init__(self, *, keep_alive: bool) -> None:
        super().__init__()
        self._keep_alive_after = keep_alive

    @property
    def keep_alive(self) -> bool:
        return self._keep_alive_after

    async def prepare(self, request: web.BaseRequest) -> None:
        del request

    async def write_eof(self, data: bytes = b"") -> None:
        del data


class RawInput:
    """Passes on everything that a client sends after an upgrade, in place of aiohttp's WebSocket parser.

    Args:
        on_data: Returns whether it can accept more. If not, reading pauses until `resume_reading` is called.
    """

    def __init__(
        self, request: web.BaseRequest, on_data: Callable[[bytes], bool], on_eof: Callable[[], None]
    ) -> None:
        self._request = request
        self._on_data = on_data
        self.feed_eof = on_eof

    def start(self) -> None:
        self._request.protocol.set_parser(cast("Any", self))

    def resume_reading(self) -> None:
        if self._request.transport is not None:
            self._request.transport.resume_reading()

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        if not self._on_data(data) and self._request.transport is not None:
            self._request.transport.pause_reading()
        return False, b""


def is_writing_paused(protocol: ServerProtocol) -> bool:
    return protocol.writing_paused


def discard_request_data(request: web.BaseRequest) -> None:
    """Free the body and the state of a finished request, which aiohttp keeps until the next one arrives."""
    request.clear()
    request._read_bytes = None  # noqa: SLF001


def detach_connection(protocol: ServerProtocol, successor: asyncio.Protocol) -> None:
    """Make aiohttp leave an upgraded connection open, and pass on the data that it has already read."""
    protocol.keep_alive(val=False)
    # Setting a parser makes aiohttp hand over its buffered data and resume reading.
    protocol.set_parser(cast("Any", _BufferedInput(successor)))
    protocol.transport = None


class _BufferedInput:
    """A stand-in parser. Unlike `RawInput`, it does not keep the request in memory."""

    __slots__ = ("_successor",)

    def __init__(self, successor: asyncio.Protocol) -> None:
        self._successor = successor

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        self._successor.data_received(data)
        return False, b""

    def feed_eof(self) -> None:
        """Do nothing, because asyncio reports the disconnection directly to the successor."""


# --- WebSocket servers -----------------------------------------------------------------------------------

FrameReader = WebSocketReader
"""aiohttp's compiled frame parser. Outside this module, call only its ``feed_data`` method."""

# Enum member lookups are slow, so cache the two that are needed for every message.
_IS_BINARY: Final = WSMsgType.BINARY
_IS_TEXT: Final = WSMsgType.TEXT


class FrameReceiver(Protocol):
    open: bool
    discards_messages: bool

    def handle_control_frame(self, kind: WSMsgType, data: Any) -> None: ...

    def handle_failure(self, error: BaseException) -> None: ...


def make_frame_reader(
    socket: FrameReceiver, message_received: Callable[[bytes | str], None], max_message: int
) -> FrameReader:
    """Return a parser that delivers each message through a callback instead of a queue."""
    sink = _MessageSink(socket, message_received)
    return WebSocketReader(sink, max_message, compress=False, decode_text=True)


class _MessageSink(WebSocketDataQueue):
    __slots__ = ("_message_received", "_socket")

    # The parser compares these attributes to see whether the queue is full. This sink is never full.
    _size = 0
    _limit = 0

    def __init__(self, socket: FrameReceiver, message_received: Callable[[bytes | str], None]) -> None:
        self._socket = socket
        self._message_received = message_received

    def feed_data(self, data: Any, size: int) -> None:  # noqa: ARG002  # signature defined by aiohttp
        kind = data[0]
        if kind is _IS_BINARY or kind is _IS_TEXT:
            if self._socket.open and not self._socket.discards_messages:
                self._message_received(data[1])
        else:
            self._socket.handle_control_frame(kind, data[1])

    def set_exception(self, exc: BaseException, exc_cause: BaseException | None = None) -> None:  # noqa: ARG002  # signature defined by aiohttp
        self._socket.handle_failure(exc)

    def feed_eof(self) -> None:
        """Do nothing, because asyncio reports the disconnection directly to the protocol."""


class WebSocketHandshake(web.WebSocketResponse):
    """Performs the handshake, and then passes the connection and the subprotocol to ``take_over``."""

    def __init__(
        self, subprotocols: Iterable[str], take_over: Callable[[ServerProtocol, asyncio.Transport, str], None]
    ) -> None:
        super().__init__(protocols=subprotocols, compress=False)
        self._take_over = take_over

    def _post_start(self, request: web.BaseRequest, protocol: str | None, writer: Any) -> None:
        self._writer = writer  # marks the handshake as done for the base class
        if request.transport is None:
            raise ConnectionResetError("the connection was lost")
        self._take_over(request.protocol, request.transport, protocol or "")

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing, so that the connection stays open after the handler returns."""


# --- multipart bodies ------------------------------------------------------------------------------------


def open_multipart_body(request: web.BaseRequest, on_line: Callable[[bytes], None]) -> MultipartReader:
    """Return a reader that reports each boundary, part header, and line of text before the first part."""
    body = request.content

    async def readline(*, max_line_length: int = 8192) -> bytes:
        on_line(line := await body.readline(max_line_length=max_line_length))
        return line

    stream: Any = SimpleNamespace(
        readline=readline, read=body.read, at_eof=body.at_eof, unread_data=body.unread_data
    )
    return MultipartReader(request.headers, stream)


# --- client connections ----------------------------------------------------------------------------------


def take_unread_data(body: StreamReader) -> bytes:
    """Return the data buffered before a body failed. The public read methods raise the error instead."""
    return body._read_nowait(-1)  # noqa: SLF001


class AiohttpClientConnection(BaseProtocol):
    """Sends raw requests, one at a time, and parses their responses with aiohttp's parser.

    Attributes:
        busy: Whether a request is in progress. Data that arrives at any other time closes the connection.
        must_close: Whether the connection is unusable for further requests.
        half_closed: Whether this side has finished sending.
        last_activity: The event loop time at which data was last sent or received.
        response_body: The body of the latest response, or the server's data after an upgrade.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, max_line_bytes: int) -> None:
        super().__init__(loop)
        self.loop = loop
        self._max_line_bytes = max_line_bytes
        self._bodiless = False
        self._descriptor = -1
        self._closed_locally = False
        self._disconnected = False
        self.busy = False
        self.must_close = False
        self.half_closed = False
        self.awaiting_first_byte = True
        self.last_activity = 0.0
        self.response_body: StreamReader | None = None

    def handle_responses(self, responses: Iterable[tuple[ResponseHead, StreamReader]]) -> None:
        """Called when heads have been parsed. It must set ``response_body``."""
        raise NotImplementedError

    def handle_invalid_response(self, reason: str) -> None:
        raise NotImplementedError

    def handle_disconnect(self, parser_error: str | None) -> None:
        """Called when the connection closes. ``parser_error`` is set if that cut off a response."""
        raise NotImplementedError

    def reset_parser(self, *, bodiless: bool) -> None:
        """Prepare for the next response.

        Each request needs a new parser, because the parser can leak a response's last trailer into the
        headers of the next response.
        """
        self._bodiless = bodiless
        self._parser = HttpResponseParser(
            self,
            self.loop,
            _RESPONSE_BUFFER_BYTES,
            max_line_size=self._max_line_bytes,
            max_field_size=self._max_line_bytes,
            max_headers=_MAX_RESPONSE_HEADERS,
            response_with_body=not bodiless,
            read_until_eof=True,
            auto_decompress=False,
        )

    async def send_request_data(self, data: bytes) -> None:
        transport = self.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the instance closed the connection")
        self.last_activity = self.loop.time()
        transport.write(data)
        if self._paused:
            await self._drain_helper()

    @property
    def has_unsent_data(self) -> bool:
        return self.transport is not None and self.transport.get_write_buffer_size() > 0

    async def flush_request_data(self) -> None:
        """Wait until the write buffer is empty or the connection is lost. This prevents its reuse."""
        if self.transport is not None and self.has_unsent_data:
            self.must_close = True
            self.transport.set_write_buffer_limits(0)
            with contextlib.suppress(OSError):
                await self._drain_helper()

    def write_tunnel_data(self, data: bytes) -> bool:
        """Send data after an upgrade, and return whether the transport can accept more."""
        if self.transport is not None:
            self.last_activity = self.loop.time()
            self.transport.write(data)
        return not self._paused

    def half_close(self) -> None:
        """Tell the server that no more data follows, and keep reading."""
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        self.must_close = self.half_closed = True
        if self._upgraded and self.get_tunnel_data().is_eof():
            transport.close()
        else:
            with contextlib.suppress(OSError):  # reading reports the failure
                transport.write_eof()

    def get_tunnel_data(self) -> StreamReader:
        return self.response_body or EMPTY_PAYLOAD

    def fail_response_body(self, error: Exception) -> bool:
        """Raise ``error`` in the reader of an incomplete body, and return whether there was such a body."""
        if self.response_body is None or self.response_body.is_eof():
            return False
        self.response_body.set_exception(error)
        return True

    def has_unexpected_response(self) -> bool:
        if self._parser is None:
            return False
        try:
            return self._parser.feed_eof() is not None
        except HttpProcessingError:
            return True

    def close(self) -> None:
        self.must_close = self._closed_locally = True
        if self.transport is not None:
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._descriptor = transport.get_extra_info("socket").fileno()

    def pause_reading(self) -> None:
        # After a disconnect, nothing would resume the parser.
        if not self._disconnected:
            super().pause_reading()

    def eof_received(self) -> bool:
        if self._upgraded:
            # Each direction of a tunnel ends separately.
            self.get_tunnel_data().feed_eof()
            return not self.half_closed
        # A normal close would wait for the server to read the rest of the request, which it may never do.
        if self.transport is not None:
            self.transport.abort()
        return False

    def data_received(self, data: bytes) -> None:
        # aiohttp's stream reader also calls this with empty data, to resume parsing buffered input.
        self.last_activity = self.loop.time()
        if self._upgraded:
            if self.response_body is not None and data:
                self.response_body.feed_data(data)
            return
        if not self.busy:
            if data:
                # Close the connection, or the next request would mistake this data for its response.
                self.close()
            return
        if self._parser is None:
            return
        is_first, self.awaiting_first_byte = self.awaiting_first_byte, False
        try:
            messages, upgraded, tail = self._parser.feed_data(data)
        except HttpProcessingError as error:
            messages = self._parse_bodiless_response(data) if is_first else []
            self._parser = None
            if messages:
                self.handle_responses(messages)
                self.close()
            else:
                self.handle_invalid_response(error.message.splitlines()[0])
            return
        if messages:
            self.handle_responses(messages)
        if upgraded:
            self._upgraded = self.must_close = True
            self.response_body = StreamReader(self, _RESPONSE_BUFFER_BYTES, loop=self.loop)
            self.response_body.feed_data(tail)

    def _parse_bodiless_response(self, data: bytes) -> list[tuple[ResponseHead, StreamReader]]:
        # Some servers send a body where none is allowed, such as in a HEAD or 204 response. Parse only the
        # head.
        head, end, _ = data.partition(b"\r\n\r\n")
        self.reset_parser(bodiless=self._bodiless)
        try:
            messages, _, _ = cast("HttpResponseParser", self._parser).feed_data(head + end)
        except HttpProcessingError:
            return []
        complete = all(payload.is_eof() and message.code >= 200 for message, payload in messages)  # noqa: PLR2004  # not 1xx
        return list(messages) if complete else []

    def _parse_remaining_data(self, error: BaseException | None) -> BaseException | None:
        """Parse what the event loop left unread in the socket, and return the connection's error, if any.

        The loop stops reading when a write fails, although the server may have responded before it closed the
        connection. uvloop also reports a reset as a normal close if it arrives together with data.
        """
        data = bytearray()
        try:
            while part := os.read(self._descriptor, _RESPONSE_BUFFER_BYTES):
                data += part
        except OSError as failure:
            error = error or failure
        if data or not self.awaiting_first_byte:
            self.data_received(bytes(data))
            self.data_received(b"")  # in case the parser was paused
        return error

    def connection_lost(self, exc: BaseException | None) -> None:
        self.must_close = self._disconnected = True
        ended_normally = False
        if self.busy and not self._closed_locally:
            error = self._parse_remaining_data(exc)
            # A write fails with EPIPE instead of ECONNRESET if the server had finished sending.
            ended_normally = error is None or isinstance(error, BrokenPipeError)
        parser, self._parser = self._parser, None
        parser_error = None
        if parser is not None and ended_normally and not self._upgraded:
            try:
                # A response without Content-Length or chunked framing ends with a normal close.
                parser.feed_eof()
            except HttpProcessingError as failure:
                parser_error = failure.message
        elif self._upgraded and self.response_body is not None and not self.response_body.is_eof():
            self.response_body.feed_eof()
        self._reading_paused = False
        super().connection_lost(exc)
        self.handle_disconnect(parser_error)

"""The HTTP fast path, which lets the registry and the sidecar serve simple requests without aiohttp.

A request is *simple* if there is only one way to interpret it (see :class:`FastPathParser`). Every other
request is handed over to aiohttp. Because a single parser handles all ambiguous input, the two parsers cannot
disagree about where a request ends, which rules out request smuggling (RFC 9112, section 11.2).

This module must not import aiohttp. Most sidecars never need it, and it would account for a third of their
memory.
"""

import asyncio
import math
import re
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache
from http import HTTPStatus
from typing import ClassVar, Final, NamedTuple, Protocol, cast

import msgspec
import structlog

log = structlog.get_logger("rollbook.http")

MAX_HEAD_BYTES: Final = 4096
HEAD_CACHE_SIZE: Final = 1024

# Headers that either have no effect on message framing or are handled by this module. Headers that start with
# "X-" are also allowed.
_KNOWN_HEADERS: Final = frozenset(
    b"accept accept-charset accept-encoding accept-language accesstoken authorization cache-control "
    b"client-appname client-requesttoken client-requestts client-version connection content-length "
    b"content-type dnt exconfiginfo host if-none-match origin pragma priority referer request-module "
    b"requestid spas-signature timestamp traceparent tracestate user-agent".split()
)

_PRINTABLE_ONLY: Final = bytes(byte if byte in range(0x20, 0x7F) else ord("?") for byte in range(256))
_HEADER_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+): ?([!-~](?:[ -~]*[!-~])?)")
_CONTENT_LENGTH = re.compile(rb"0|[1-9][0-9]{0,8}")
_HEAD_END: Final = b"\r\n\r\n"
_HTTP_VERSION_LENGTH: Final = len(b" HTTP/1.1")

# Nacos Java clients send a unique RequestId with every request, so it is excluded from the cache key.
_REQUEST_ID_HEADER: Final = b"\r\nRequestId: "
_MAX_REQUEST_ID_BYTES: Final = 64


class FastPathHead(NamedTuple):
    """The parsed headers of a simple request. Missing headers are represented by empty strings.

    Attributes:
        user_agent: the ``User-Agent`` header, or ``Client-Version``, which some Nacos clients send instead.
        access_token: the ``accessToken`` header, which Nacos clients use to authenticate.
        should_close: whether the client asked to close the connection after the response.
        extra_header: the value of the additional header that the parser was configured to capture.
        handshake: all headers of a WebSocket handshake, with lowercase names.
    """

    content_length: int
    authorization: str = ""
    if_none_match: str = ""
    content_type: str = ""
    has_request_id: bool = False
    user_agent: str = ""
    access_token: str = ""
    accept: str = ""
    should_close: bool = False
    extra_header: str = ""
    handshake: dict[bytes, bytes] | None = None

    def get_credential_headers(self) -> dict[str, str]:
        return {"Authorization": self.authorization, "accessToken": self.access_token}


class FastPathRequest(msgspec.Struct, frozen=True, gc=False):
    """A request that the fast path can handle.

    Attributes:
        request_line: the method, target and HTTP version.
        body: the part of the body that has been received so far.
        missing_bytes: the number of body bytes that have not arrived yet.
        peer: the client's address.
    """

    request_line: bytes
    head: FastPathHead
    body: bytes
    missing_bytes: int
    peer: str = ""

    @property
    def method_and_target(self) -> str:
        return self.request_line[:-_HTTP_VERSION_LENGTH].decode()


class FastPathParser:
    """Recognizes simple requests. It never rejects a request; anything unusual is left to aiohttp.

    A request is simple if its entire head arrives in one read, it uses HTTP/1.1, it has a ``Host`` header,
    and all its headers are known, unique and printable ASCII. Parsed headers are cached, because a client
    usually sends the same headers with every request.

    Args:
        max_body: the maximum body size of a simple request, in bytes.
        allow_close: whether a request with ``Connection: close`` can be simple.
        extra_header: the lowercase name of an additional header to capture. It must start with ``x-``.
        accepts_headers: a predicate that receives the headers, with lowercase names. If it returns false, the
            request goes to aiohttp, whose handler can return a proper error. The result is cached.
        accepts_handshake: the predicate for a request with an ``Upgrade`` header, which replaces all rules
            about the names and values of headers. Every handshake is unique, so this turns off the cache.
    """

    def __init__(
        self,
        *,
        max_body: int,
        allow_close: bool = False,
        extra_header: bytes = b"",
        accepts_headers: Callable[[dict[bytes, bytes]], bool] = lambda _: True,
        accepts_handshake: Callable[[dict[bytes, bytes]], bool] | None = None,
    ) -> None:
        self._max_body = max_body
        self._extra_header = extra_header
        self._accepts_headers = accepts_headers
        self._accepts_handshake = accepts_handshake
        self._connection_values = {b"keep-alive", b"close"} if allow_close else {b"keep-alive"}
        self._cached_parse_head = lru_cache(0 if accepts_handshake else HEAD_CACHE_SIZE)(self._parse_head)

    def parse_request(self, data: bytes, peer: str = "") -> FastPathRequest | None:
        """Parse ``data`` if it holds exactly one simple request, whose body may still be incomplete."""
        line_end = data.find(b"\r")
        # Most requests have no body, so avoid a slow search if the data ends with an empty line. If the data
        # contains pipelined requests, the presumed head includes an empty line and fails to parse.
        end = (
            len(data) - len(_HEAD_END)
            if data.endswith(_HEAD_END)
            else data.find(_HEAD_END, 0, MAX_HEAD_BYTES)
        )
        if not 0 < line_end < end <= MAX_HEAD_BYTES:
            return None
        line, block = data[:line_end], data[line_end:end]
        before, name, rest = block.partition(_REQUEST_ID_HEADER)
        number, end_of_line, after = rest.partition(b"\r\n")
        if name and len(number) <= _MAX_REQUEST_ID_BYTES and number.replace(b"-", b"").isalnum():
            head = self._cached_parse_head(before + end_of_line + after)
            if head is not None and head.has_request_id:
                return None
        else:
            head = self._cached_parse_head(block)
        if head is None or not _is_simple_request_line(line):
            return None
        missing = end + 4 + head.content_length - len(data)
        if missing < 0:  # a pipelined request follows
            return None
        return FastPathRequest(line, head, data[end + 4 :] if head.content_length else b"", missing, peer)

    def _parse_head(self, block: bytes) -> FastPathHead | None:
        headers: dict[bytes, bytes] = {}
        before, *lines = block.split(b"\r\n")
        if before:
            return None  # the request line contains a bare carriage return
        for line in lines:
            found = _HEADER_LINE.fullmatch(line)
            if found is None:
                return None
            name, value = found[1].lower(), found[2]
            if name in headers:
                return None
            headers[name] = value
        if b"upgrade" in headers and self._accepts_handshake and self._accepts_handshake(headers):
            return FastPathHead(0, user_agent=headers.get(b"user-agent", b"").decode(), handshake=headers)
        length = headers.get(b"content-length", b"0")
        connection = headers.get(b"connection", b"keep-alive").lower()
        if (
            b"host" not in headers
            or not all(name.startswith(b"x-") for name in headers.keys() - _KNOWN_HEADERS)
            or connection not in self._connection_values
            or not _CONTENT_LENGTH.fullmatch(length)
            or int(length) > self._max_body
            or not self._accepts_headers(headers)
        ):
            return None

        def text(name: bytes) -> str:
            return headers.get(name, b"").decode()

        return FastPathHead(
            int(length),
            authorization=text(b"authorization"),
            if_none_match=text(b"if-none-match"),
            content_type=text(b"content-type"),
            has_request_id=b"requestid" in headers,
            user_agent=text(b"user-agent") or text(b"client-version"),
            access_token=text(b"accesstoken"),
            accept=text(b"accept"),
            should_close=connection == b"close",
            extra_header=text(self._extra_header),
        )


def _is_simple_request_line(line: bytes) -> bool:
    # A regular expression would take twice as long on the long query strings that Nacos clients send.
    method, _, rest = line.partition(b" ")
    target, _, version = rest.partition(b" ")
    return (
        version == b"HTTP/1.1"
        and target != b""
        and method.isalpha()
        and method.isupper()
        # The data after a CONNECT request is not a body, even if its headers declare one (RFC 9110, section
        # 9.3.6).
        and method != b"CONNECT"
        and line.translate(_PRINTABLE_ONLY) == line
    )


# --- Responses -------------------------------------------------------------------------------------------

_DAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")


class ResponseEncoder:
    """Encodes complete HTTP responses.

    Args:
        extra_headers: header lines to add to every response, each terminated by CRLF.
    """

    def __init__(self, extra_headers: str = "") -> None:
        self._extra_headers = extra_headers
        self._second = 0
        self._last_headers = b""

    def encode_response(
        self, status: int, headers: str, body: bytes = b"", *, close_connection: bool = False
    ) -> bytes:
        """Encode a response, adding the ``Content-Length`` and ``Date`` headers.

        ``headers`` contains all other header lines, each terminated by CRLF.
        """
        now = int(time.time())
        if now != self._second:
            self._second = now
            self._last_headers = f"{_format_date_header(now)}{self._extra_headers}".encode()
        end = b"Connection: close\r\n\r\n" if close_connection else b"\r\n"
        content_length = "" if status in {204, 304} else f"Content-Length: {len(body)}\r\n"
        head = f"{_format_status_line(status)}{headers}{content_length}".encode()
        return b"".join((head, self._last_headers, end, body))


@lru_cache
def _format_status_line(status: int) -> str:
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n"


def _format_date_header(now: int) -> str:
    # Avoid email.utils.formatdate(), which would import the entire email package.
    year, month, day, hour, minute, second, weekday, *_ = time.gmtime(now)
    clock = f"{hour:02}:{minute:02}:{second:02}"
    return f"Date: {_DAYS[weekday]}, {day:02} {_MONTHS[month - 1]} {year} {clock} GMT\r\n"


# --- Connections -----------------------------------------------------------------------------------------


class AiohttpProtocol(Protocol):
    """The interface of the aiohttp handler in :mod:`rollbook_common.net.aiohttp_internals`."""

    def is_idle(self) -> bool: ...
    def has_queued_requests(self) -> bool: ...
    def connection_made(self, transport: asyncio.BaseTransport) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def pause_writing(self) -> None: ...
    def resume_writing(self) -> None: ...
    def connection_lost(self, exc: Exception | None) -> None: ...


class FastPathConnection(asyncio.Protocol):
    """A client connection that serves requests in order, one at a time.

    The first request that the fast path cannot serve creates an aiohttp protocol. That protocol shares this
    connection's transport, and this class forwards asyncio's callbacks to it.

    If the request was simple, its length is known, so the fast path takes the connection back as soon as
    aiohttp is idle. Otherwise, aiohttp keeps the connection permanently, because only its parser knows where
    the next request starts.
    """

    __slots__ = (
        "_aiohttp_bytes",
        "_buffered_data",
        "_parser",
        "_partial_request",
        "_pending_task",
        "_writing_paused",
        "aiohttp_protocol",
        "peer",
        "transport",
        "unsent_response",
    )

    finishes_requests: ClassVar[bool] = False
    """Whether to keep processing a request after its client has disconnected."""

    def __init__(self, parser: FastPathParser) -> None:
        self._parser = parser
        self.peer = ""
        self.transport: asyncio.Transport | None = None
        self.aiohttp_protocol: AiohttpProtocol | None = None
        self.unsent_response = b""
        self._aiohttp_bytes: float | None = None
        """The number of body bytes that still have to be forwarded to aiohttp.

        This is ``None`` while the fast path owns the connection, and infinite if aiohttp keeps it
        permanently.
        """
        self._pending_task: asyncio.Task[None] | None = None
        self._partial_request = b""
        self._buffered_data = b""
        """Data that arrived while a response was pending or while the client was not reading responses."""
        self._writing_paused = False

    # --- Subclass hooks ----------------------------------------------------------------------------------

    def handle_request(self, request: FastPathRequest) -> bytes | Awaitable[bytes] | None:
        """Return the encoded response, or an awaitable that produces it.

        Return ``None`` to hand the request over to aiohttp, in which case this method must not have had any
        side effects. Return empty bytes to wait for the rest of the request body.
        """
        raise NotImplementedError

    def create_aiohttp_protocol(self) -> AiohttpProtocol | Awaitable[AiohttpProtocol]:
        raise NotImplementedError

    def write_response(self, transport: asyncio.Transport, response: bytes) -> None:
        """Send a response that was ready immediately. Subclasses can defer it in ``unsent_response``."""
        transport.write(response)

    def send_unsent_response(self) -> None:
        """Flush the deferred response. This must precede any other operation on the connection."""
        response, self.unsent_response = self.unsent_response, b""
        if response and self.transport is not None:
            self.transport.write(response)

    # --- asyncio callbacks -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports implement the interface of asyncio.Transport without inheriting from it.
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self._aiohttp_bytes is not None and self._forward_to_aiohttp(self._aiohttp_bytes, data):
            return
        transport = self.transport
        if transport is None:
            return
        if self.unsent_response:
            self.send_unsent_response()
        if self._pending_task is not None or self._writing_paused:
            self._buffered_data += data
            transport.pause_reading()
        else:
            self._read_request(transport, data)

    def eof_received(self) -> None:
        self.send_unsent_response()

    def pause_writing(self) -> None:
        self._writing_paused = True
        if self.aiohttp_protocol is not None:
            self.aiohttp_protocol.pause_writing()
        if self._aiohttp_bytes is None and self.transport is not None:
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        self._writing_paused = False
        if self.aiohttp_protocol is not None:
            self.aiohttp_protocol.resume_writing()
        self._resume_requests()

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        if self._pending_task is not None and not self.finishes_requests:
            self._pending_task.cancel()
        self.release_aiohttp_protocol(exc)

    def release_aiohttp_protocol(self, exc: Exception | None = None) -> None:
        """Tell aiohttp that the connection has ended, and break the reference cycle between the protocols."""
        aiohttp_protocol, self.aiohttp_protocol = self.aiohttp_protocol, None
        if aiohttp_protocol is not None:
            aiohttp_protocol.connection_lost(exc)

    def stop_serving(self) -> bytes:
        """Hand the connection to another protocol, and return the data that followed the last request."""
        self._aiohttp_bytes = math.inf
        data, self._buffered_data = self._buffered_data, b""
        return data

    # --- Shutdown ----------------------------------------------------------------------------------------

    async def finish_and_close(self) -> None:
        """Wait for the pending response, then close the connection unless aiohttp owns it."""
        if self._pending_task is not None:
            await asyncio.wait([self._pending_task])
        self.send_unsent_response()
        if self.transport is not None and self._aiohttp_bytes is None:
            self.transport.close()

    def is_preparing_response(self) -> bool:
        """Return whether a fast-path response is pending. Requests handled by aiohttp are not included."""
        return self._pending_task is not None

    def is_aiohttp_busy(self) -> bool:
        return self._aiohttp_bytes is not None and not self._is_aiohttp_idle()

    # --- Internals ---------------------------------------------------------------------------------------

    def _read_request(self, transport: asyncio.Transport, data: bytes) -> None:
        if self._partial_request:
            data, self._partial_request = self._partial_request + data, b""
        request = self._parser.parse_request(data, self.peer)
        if request is None:
            self._hand_over(data, math.inf)
            return
        response = self.handle_request(request)
        if response is None:
            self._hand_over(data, request.missing_bytes)
        elif not isinstance(response, bytes):
            self._pending_task = asyncio.create_task(self._respond_later(response, request), name="response")
        elif not response:
            self._partial_request = data
        elif request.head.should_close:
            transport.write(response)
            transport.close()
        else:
            self.write_response(transport, response)

    def _forward_to_aiohttp(self, body_bytes: float, data: bytes) -> bool:
        """Forward data if aiohttp still owns the connection, and return whether it was forwarded."""
        if not body_bytes and self._is_aiohttp_idle():
            self._aiohttp_bytes = None
            return False
        # Data beyond the end of the body is a pipelined request, so aiohttp has to keep the connection.
        self._aiohttp_bytes = body_bytes - len(data) if len(data) <= body_bytes else math.inf
        self.send_to_aiohttp(data)
        return True

    def _is_aiohttp_idle(self) -> bool:
        return self.aiohttp_protocol is not None and self.aiohttp_protocol.is_idle()

    def _resume_requests(self) -> None:
        transport = self.transport
        if self._aiohttp_bytes is not None or self._pending_task is not None or self._writing_paused:
            return
        if transport is None or transport.is_closing():
            # Ignore requests that arrive after the connection was marked for closing (RFC 9112, section 9.6).
            return
        transport.resume_reading()
        if self._buffered_data:
            data, self._buffered_data = self._buffered_data, b""
            self.data_received(data)

    async def _respond_later(self, response: Awaitable[bytes], request: FastPathRequest) -> None:
        data = await response
        self._pending_task = None
        if self.transport is not None:
            self.transport.write(data)
            if request.head.should_close:
                self.transport.close()
            self._resume_requests()

    def _hand_over(self, data: bytes, body_bytes: float) -> None:
        if self.aiohttp_protocol is None:
            created = self.create_aiohttp_protocol()
            if isinstance(created, Awaitable):
                self._pending_task = asyncio.create_task(
                    self._hand_over_later(created, data, body_bytes), name="hand-over"
                )
                return
            self._start_aiohttp(created)
        self._aiohttp_bytes = body_bytes
        self.send_to_aiohttp(data)

    async def _hand_over_later(
        self, loading: Awaitable[AiohttpProtocol], data: bytes, body_bytes: float
    ) -> None:
        try:
            created = await loading
        except Exception:
            log.exception("cannot_load_aiohttp")
            if self.transport is not None:
                self.transport.abort()
            return
        self._pending_task = None
        if self.transport is not None:
            self._start_aiohttp(created)
            self.transport.resume_reading()
            self._hand_over(data, body_bytes)
            if self._buffered_data:
                data, self._buffered_data = self._buffered_data, b""
                self.data_received(data)

    def _start_aiohttp(self, created: AiohttpProtocol) -> None:
        if self.transport is not None:
            self.aiohttp_protocol = created
            created.connection_made(self.transport)

    def send_to_aiohttp(self, data: bytes) -> None:
        if self.aiohttp_protocol is not None:
            self.aiohttp_protocol.data_received(data)

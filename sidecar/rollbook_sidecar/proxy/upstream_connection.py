"""A minimal HTTP/1.1 client connection that sends one request at a time to an instance.

Like aiohttp's client, it extends ``aiohttp.base_protocol.BaseProtocol`` and uses aiohttp's response parser.
The full client is not used because its per-request overhead is much higher. To compare the two, run ``python
-m benchmarks proxy``.
"""

from __future__ import annotations

import collections
from typing import TYPE_CHECKING, Final

from aiohttp import EMPTY_PAYLOAD, StreamReader
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpResponseParser
from aiohttp.http_exceptions import HttpProcessingError

from rollbook_sidecar.transport.aiohttp_server import MAX_PROXY_HEADER_BYTES

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable

    from aiohttp.http import RawResponseMessage

RESPONSE_BUFFER_BYTES: Final = 64 * 1024
"""Response bytes to buffer for a slow client before applying backpressure to the instance."""

MAX_RESPONSE_HEADERS: Final = 256

MAX_QUEUED_INTERIM_RESPONSES: Final = 100

SWITCHING_PROTOCOLS: Final = 101


class UpstreamError(Exception):
    """A request to an instance failed without a complete response.

    Attributes:
        request_sent: whether the instance may have received any part of the request.
        stale: whether a reused connection closed without a response, which usually means that the instance's
            keep-alive timeout expired (RFC 9112, section 9.3.1).
        local_fault: whether the sidecar ran out of file descriptors, ports or CPU time. Such failures do not
            count against the instance.
    """

    def __init__(
        self,
        reason: str,
        *,
        request_sent: bool = True,
        timed_out: bool = False,
        stale: bool = False,
        local_fault: bool = False,
    ) -> None:
        super().__init__(reason)
        self.reason = reason
        self.request_sent = request_sent
        self.timed_out = timed_out
        self.stale = stale
        self.local_fault = local_fault


class UpstreamConnection(BaseProtocol):
    """A connection to an instance.

    Attributes:
        on_truncated: called when a response is cut off. The relay needs this callback because it may be
            blocked on writing to the client.
        response_truncated: whether a response was cut off. Timeouts are excluded, because a slow client can
            cause them too.
        must_close: whether the connection is unusable for further requests.
        idle_since: the event loop time at which the last request finished.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_connection_closed: Callable[[UpstreamConnection], None]
    ) -> None:
        super().__init__(loop)
        self._on_connection_closed = on_connection_closed
        self._responses: collections.deque[tuple[RawResponseMessage, StreamReader]] = collections.deque()
        self._waiter: asyncio.Future[None] | None = None
        self._payload: StreamReader | None = None
        self._bodiless = False
        self._failure: UpstreamError | None = None
        self._idle_timeout = 0.0
        self._last_activity = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None
        self._awaiting_first_byte = True
        self._on_writable: Callable[[], None] | None = None
        self.response_started = False
        self.busy = False
        self.on_truncated: Callable[[], None] | None = None
        self.response_truncated = False
        self.must_close = False
        self.request_count = 0
        self.idle_since = 0.0

    @property
    def reusable(self) -> bool:
        transport = self.transport
        return not (self.must_close or self.busy or transport is None or transport.is_closing())

    def start_request(self, request: bytes, *, bodiless: bool, idle_timeout: float) -> None:
        if self._failure is not None or self.transport is None:
            raise UpstreamError(
                "the instance closed the connection", request_sent=False, stale=self.request_count > 0
            )
        self._bodiless = bodiless
        # Use a new parser for each request, because aiohttp's parser can leak a response's last trailer into
        # the headers of the next response.
        self._parser = self._create_response_parser()
        self.busy = self._awaiting_first_byte = True
        self.response_started = False
        self.request_count += 1
        self.set_idle_timeout(idle_timeout)
        self.transport.write(request)

    async def send_request_data(self, data: bytes) -> None:
        transport = self.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the instance closed the connection")
        self._last_activity = self._loop.time()
        transport.write(data)
        if self._paused:
            await self._drain_helper()

    async def read_response_head(self) -> tuple[RawResponseMessage, StreamReader]:
        while not self._responses:
            if self._failure is not None:
                raise self._failure
            self._waiter = self._loop.create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        return self._responses.popleft()

    def set_idle_timeout(self, idle_timeout: float) -> None:
        self._idle_timeout = idle_timeout
        self._last_activity = now = self._loop.time()
        timer = self._idle_timer
        if timer is None or timer.when() > now + idle_timeout:
            if timer is not None:
                timer.cancel()
            self._idle_timer = self._loop.call_at(now + idle_timeout, self._check_idle_timeout)

    def finish_request(self) -> None:
        self.busy = False
        self.on_truncated = None
        self._payload = None
        self.idle_since = self._loop.time()
        if not self.must_close and self._has_unexpected_response():
            self.close()

    def abort_request(self, failure: UpstreamError) -> None:
        self._fail_response(failure)
        self.close()

    def close(self) -> None:
        self.must_close = True
        if self.transport is not None:
            self.transport.abort()

    def start_tunnel(self, on_writable: Callable[[], None]) -> StreamReader:
        self._on_writable = on_writable
        return self._payload or EMPTY_PAYLOAD

    def write_tunnel_data(self, data: bytes) -> bool:
        if self.transport is not None:
            self._last_activity = self._loop.time()
            self.transport.write(data)
        return not self._paused

    def data_received(self, data: bytes) -> None:
        # aiohttp's stream reader also calls this with empty data, to resume parsing buffered input.
        self._last_activity = self._loop.time()
        if self._upgraded:
            if self._payload is not None and data:
                self._payload.feed_data(data)
            return
        if not self.busy:
            if data:
                # Close the connection, or the next request would mistake this data for its response.
                self.close()
            return
        if self._parser is None:
            return
        is_first, self._awaiting_first_byte = self._awaiting_first_byte, False
        try:
            messages, upgraded, tail = self._parser.feed_data(data)
        except HttpProcessingError as error:
            self._parser = None
            messages = self._parse_bodiless_response(data) if is_first else []
            if messages:
                self._queue_responses(messages)
                self.close()
            else:
                self.abort_request(UpstreamError(f"invalid HTTP response: {error.message.splitlines()[0]}"))
            return
        if messages:
            self._queue_responses(messages)
        if upgraded:
            self._upgraded = self.must_close = True
            self._payload = StreamReader(self, RESPONSE_BUFFER_BYTES, loop=self._loop)
            self._payload.feed_data(tail)

    def connection_lost(self, exc: BaseException | None) -> None:
        self.must_close = True
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        failure = UpstreamError(
            "the instance closed the connection", stale=self._awaiting_first_byte and self.request_count > 1
        )
        parser, self._parser = self._parser, None
        if parser is not None and self.busy and not self._upgraded:
            try:
                # A response without Content-Length or chunked framing ends when the connection closes.
                parser.feed_eof()
            except HttpProcessingError as error:
                failure = UpstreamError(
                    f"the instance closed the connection in the middle of the response: {error.message}"
                )
        elif self._upgraded and self._payload is not None and not self._payload.is_eof():
            self._payload.feed_eof()
        self._fail_response(failure)
        self._reading_paused = False
        super().connection_lost(exc)
        self._on_connection_closed(self)

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._on_writable is not None:
            self._on_writable()

    def _create_response_parser(self) -> HttpResponseParser:
        return HttpResponseParser(
            self,
            self._loop,
            RESPONSE_BUFFER_BYTES,
            max_line_size=MAX_PROXY_HEADER_BYTES,
            max_field_size=MAX_PROXY_HEADER_BYTES,
            max_headers=MAX_RESPONSE_HEADERS,
            response_with_body=not self._bodiless,
            read_until_eof=True,
            auto_decompress=False,
        )

    def _parse_bodiless_response(self, data: bytes) -> list[tuple[RawResponseMessage, StreamReader]]:
        # Some servers send a body where none is allowed, such as in a HEAD or 204 response. Parse only the
        # head.
        head, end, _ = data.partition(b"\r\n\r\n")
        try:
            messages, _, _ = self._create_response_parser().feed_data(head + end)
        except HttpProcessingError:
            return []
        complete = all(payload.is_eof() and message.code >= 200 for message, payload in messages)  # noqa: PLR2004  # not 1xx
        return list(messages) if complete else []

    def _has_unexpected_response(self) -> bool:
        if self._parser is None:
            return False
        try:
            return self._parser.feed_eof() is not None
        except HttpProcessingError:
            return True

    def _queue_responses(self, messages: Iterable[tuple[RawResponseMessage, StreamReader]]) -> None:
        for message, payload in messages:
            if self.response_started:
                # The instance sent a second response to the same request.
                self.close()
                return
            self.response_started = message.code >= 200 or message.code == SWITCHING_PROTOCOLS  # noqa: PLR2004  # not 1xx
            self._responses.append((message, payload))
            self._payload = payload
            self.must_close = self.must_close or message.should_close
        if len(self._responses) > MAX_QUEUED_INTERIM_RESPONSES:
            self._responses.clear()
            self.abort_request(UpstreamError("the instance sent too many interim responses"))
        self._wake_response_reader()

    def _fail_response(self, failure: UpstreamError) -> None:
        if self._failure is None:
            self._failure = failure
        if self._payload is not None and not self._payload.is_eof():
            self._payload.set_exception(failure)
            self.response_truncated = not failure.timed_out
            if self.on_truncated is not None:
                self.on_truncated()
        self._wake_response_reader()

    def _wake_response_reader(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _check_idle_timeout(self) -> None:
        self._idle_timer = None
        if not self.busy:
            return
        deadline = self._last_activity + self._idle_timeout
        if deadline > self._loop.time():
            self._idle_timer = self._loop.call_at(deadline, self._check_idle_timeout)
        else:
            self.abort_request(
                UpstreamError(f"no data received for {self._idle_timeout:g} s", timed_out=True)
            )

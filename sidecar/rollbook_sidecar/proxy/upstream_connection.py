"""A minimal HTTP/1.1 client connection that sends one request at a time to an instance.

It uses only aiohttp's response parser, because the full client has a much higher overhead per request. To
compare the two, run ``python -m benchmarks proxy``.
"""

import asyncio
import collections
from collections.abc import Callable, Iterable
from typing import Final

from aiohttp import StreamReader

from rollbook_common.net.aiohttp_internals import AiohttpClientConnection, ResponseHead
from rollbook_sidecar.transport.aiohttp_server import MAX_PROXY_HEADER_BYTES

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


class UpstreamConnection(AiohttpClientConnection):
    """A connection to an instance.

    Attributes:
        on_truncated: called when a response is cut off. The relay needs this callback because it may be
            blocked on writing to the client.
        response_truncated: whether a response was cut off. Timeouts are excluded, because a slow client can
            cause them too. So is a cut after a half-close, which many servers treat as a cancellation.
        idle_since: the event loop time at which the last request finished.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_connection_closed: Callable[[UpstreamConnection], None]
    ) -> None:
        super().__init__(loop, MAX_PROXY_HEADER_BYTES)
        self._on_connection_closed = on_connection_closed
        self._responses: collections.deque[tuple[ResponseHead, StreamReader]] = collections.deque()
        self._waiter: asyncio.Future[None] | None = None
        self._failure: UpstreamError | None = None
        self._idle_timeout = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None
        self._on_writable: Callable[[], None] | None = None
        self.response_started = False
        self.on_truncated: Callable[[], None] | None = None
        self.on_disconnect: Callable[[], object] | None = None
        self.response_truncated = False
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
        self.reset_parser(bodiless=bodiless)
        self.busy = self.awaiting_first_byte = True
        self.response_started = False
        self.request_count += 1
        self.set_idle_timeout(idle_timeout)
        self.transport.write(request)

    async def read_response_head(self) -> tuple[ResponseHead, StreamReader]:
        while not self._responses:
            if self._failure is not None:
                raise self._failure
            self._waiter = self.loop.create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        return self._responses.popleft()

    def set_idle_timeout(self, idle_timeout: float) -> None:
        self._idle_timeout = idle_timeout
        self.last_activity = now = self.loop.time()
        timer = self._idle_timer
        if timer is None or timer.when() > now + idle_timeout:
            if timer is not None:
                timer.cancel()
            self._idle_timer = self.loop.call_at(now + idle_timeout, self._check_idle_timeout)

    def finish_request(self) -> None:
        self.busy = False
        self.on_truncated = None
        self.response_body = None
        self.idle_since = self.loop.time()
        if not self.must_close and self.has_unexpected_response():
            self.close()

    def abort_request(self, failure: UpstreamError) -> None:
        self._fail_response(failure)
        self.close()

    def start_tunnel(self, on_writable: Callable[[], None]) -> StreamReader:
        self._on_writable = on_writable
        return self.get_tunnel_data()

    async def wait_until_closed(self) -> None:
        if self.transport is not None:
            closed = asyncio.Event()
            self.on_disconnect = closed.set
            await closed.wait()

    def handle_invalid_response(self, reason: str) -> None:
        self.abort_request(UpstreamError(f"invalid HTTP response: {reason}"))

    def handle_disconnect(self, parser_error: str | None) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        reason = "the instance closed the connection"
        if parser_error is None:
            failure = UpstreamError(reason, stale=self.awaiting_first_byte and self.request_count > 1)
        else:
            failure = UpstreamError(f"{reason} in the middle of the response: {parser_error}")
        self._fail_response(failure)
        self._on_connection_closed(self)
        if self.on_disconnect is not None:
            self.on_disconnect()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._on_writable is not None:
            self._on_writable()

    def handle_responses(self, responses: Iterable[tuple[ResponseHead, StreamReader]]) -> None:
        for message, payload in responses:
            if self.response_started:
                # The instance sent a second response to the same request.
                self.close()
                return
            self.response_started = message.code >= 200 or message.code == SWITCHING_PROTOCOLS  # noqa: PLR2004  # not 1xx
            self._responses.append((message, payload))
            self.response_body = payload
            self.must_close = self.must_close or message.should_close
        if len(self._responses) > MAX_QUEUED_INTERIM_RESPONSES:
            self._responses.clear()
            self.abort_request(UpstreamError("the instance sent too many interim responses"))
        self._wake_response_reader()

    def _fail_response(self, failure: UpstreamError) -> None:
        if self._failure is None:
            self._failure = failure
        if self.fail_response_body(failure):
            self.response_truncated = not (failure.timed_out or self.half_closed)
            if self.on_truncated is not None:
                # Let the relay pass on the data that has arrived first.
                self.loop.call_soon(self.on_truncated)
        self._wake_response_reader()

    def _wake_response_reader(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _check_idle_timeout(self) -> None:
        self._idle_timer = None
        if not self.busy:
            return
        deadline = self.last_activity + self._idle_timeout
        if deadline > self.loop.time():
            self._idle_timer = self.loop.call_at(deadline, self._check_idle_timeout)
        else:
            self.abort_request(
                UpstreamError(f"no data received for {self._idle_timeout:g} s", timed_out=True)
            )

"""Prepares a client's request for forwarding, and buffers its body so that it can be retried."""

import asyncio
import math
from collections.abc import Callable, Collection
from typing import Final, cast

from aiohttp import StreamReader, web

from rollbook.errors import bad_value
from rollbook.filters import NO_FILTER, InstanceFilter
from rollbook.model import Instance
from rollbook.model.identifiers import format_url_host, strip_zone
from rollbook.selector import parse_selector
from rollbook_common.net.aiohttp_internals import get_request_protocol
from rollbook_common.net.browser_origin import check_browser_origin
from rollbook_common.settings.parsing import parse_boolean, parse_duration
from rollbook_sidecar.proxy.core import headers, request_target
from rollbook_sidecar.proxy.core.request_target import RequestTarget
from rollbook_sidecar.proxy.upstream_connection import UpstreamConnection, UpstreamError
from rollbook_sidecar.transport.aiohttp_server import MalformedBodyError, SidecarAiohttpConnection

MAX_REPLAY_BYTES: Final = 64 * 1024
"""Maximum body size to buffer. A request with a larger body cannot be retried once it has been sent."""

IDEMPOTENT_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "PUT", "DELETE"})  # RFC 9110, 9.2.2

_WEBSOCKET_HEADERS: Final = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"


class ReplayableBody:
    __slots__ = ("_chunked", "_content", "complete", "replayable", "sent_bytes")

    def __init__(self, content: StreamReader, *, chunked: bool) -> None:
        self._content = content
        self._chunked = chunked
        self.sent_bytes = b""
        self.replayable = True
        self.complete = False
        if content.is_eof():
            self.sent_bytes = headers.frame_whole_body(content.read_nowait(-1), chunked=chunked)
            self.complete = True

    @property
    def read_error(self) -> BaseException | None:
        return self._content.exception()

    async def send_remaining(self, connection: UpstreamConnection) -> None:
        while not self.complete:
            data = await self._content.readany()
            part = headers.frame_body_part(data, chunked=self._chunked)
            self.complete = not data
            if self.replayable:
                self.sent_bytes += part
                if len(self.sent_bytes) > MAX_REPLAY_BYTES:
                    self.replayable = False
                    self.sent_bytes = b""
            await connection.send_request_data(part)


class UpstreamRequest:
    """A client request in the form in which it is sent to instances.

    Attributes:
        connections: the connection and the instance of each attempt so far.
        deadline: the number of seconds that the client will wait for the response headers, or 0 for no limit.
        deadline_at: the event loop time at which the deadline expires.
        is_last_hop: whether ``Max-Forwards`` has reached 0, in which case the proxy responds itself.
        response_timeout: the number of seconds that each attempt waits for the response headers.
        winner_started_at: the start time of the attempt that produced the first good response. Attempts that
            started earlier and are still running are recorded as failures.
    """

    __slots__ = (
        "_body_task", "_header_lines", "_idempotent", "body", "client", "connections", "deadline",
        "deadline_at", "instance_filter", "is_last_hop", "key", "max_attempts", "request",
        "response_timeout", "service", "target", "websocket", "winner_started_at",
    )  # fmt: skip

    def __init__(
        self, request: web.BaseRequest, allowed_hosts: Collection[str], default_namespace: str
    ) -> None:
        method = request.method
        self.request = request
        self.client = cast("SidecarAiohttpConnection", get_request_protocol(request))
        self.connections: dict[UpstreamConnection, Instance] = {}
        self.target: RequestTarget = request_target.parse_request_target(
            method, request.raw_path, default_namespace
        )
        self.service = self.target.service
        lines, values = headers.filter_headers(request.raw_headers)
        if not self.target.host:
            check_browser_origin(values, allowed_hosts)
        chunked = headers.is_chunked_request(values)
        max_forwards = headers.make_max_forwards_header(method, values)
        self.is_last_hop = max_forwards is None
        self.websocket = (
            method == "GET"
            and values.get(b"upgrade", b"").lower() == b"websocket"
            and b"upgrade" in headers.parse_header_options(values.get(b"connection", b""))
        )
        framing = headers.make_framing_header(values, chunked=chunked)
        upgrade = _WEBSOCKET_HEADERS if self.websocket else b""
        self._header_lines = b"".join(
            (lines, headers.VIA_LINE, max_forwards or b"", framing, upgrade, b"\r\n")
        )
        idempotent = _parse_header(values, headers.IDEMPOTENT_HEADER, parse_boolean)
        self._idempotent = method in IDEMPOTENT_METHODS if idempotent is None else idempotent
        self.key = values.get(headers.BALANCING_KEY_HEADER, b"").decode(errors="replace")
        selector = values.get(headers.SELECTOR_HEADER)
        self.instance_filter = NO_FILTER
        if selector is not None:
            self.instance_filter = InstanceFilter(
                selector=parse_selector(selector.decode(errors="replace"), "X-Rollbook-Selector")
            )
        self.deadline = _parse_header(values, headers.DEADLINE_HEADER, parse_duration) or 0.0
        self.deadline_at = math.inf
        self.response_timeout = 0.0
        self.max_attempts = 1
        self.winner_started_at = -math.inf
        self.body = ReplayableBody(request.content, chunked=chunked)
        self._body_task: asyncio.Task[None] | None = None

    @property
    def fully_sent(self) -> bool:
        return self.body.complete and (self._body_task is None or self._body_task.done())

    @property
    def retryable(self) -> bool:
        # A client that has half-closed its connection may have given up.
        return self._idempotent and self.body.replayable and not self.client.half_closed

    def send_to_instance(
        self, connection: UpstreamConnection, instance: Instance, *, idle_timeout: float
    ) -> None:
        target, host = self.target.target, self.target.host
        method, body = self.request.method, self.body
        first = f"{method} {target} HTTP/1.1\r\nHost: {host or format_authority(instance)}\r\n"
        connection.start_request(
            first.encode("utf-8", "surrogateescape") + self._header_lines + body.sent_bytes,
            bodiless=method == "HEAD",
            idle_timeout=self.response_timeout if body.complete else idle_timeout,
        )
        self.connections[connection] = instance
        if not body.complete:
            self._body_task = asyncio.create_task(
                self._send_remaining_body(connection), name="rollbook-proxy"
            )
        elif self.client.half_closed:
            self.forward_half_close()

    def forward_half_close(self) -> None:
        """Pass on the client's half-close, if any, once everything that precedes it has been sent.

        The instance then decides whether to respond or to cancel the request, as it does in a direct call.
        """
        if self.client.half_closed and self._body_task is None and not self.client.has_queued_input():
            for connection in self.connections:
                connection.half_close()

    async def finish_sending(self, connection: UpstreamConnection) -> None:
        """Wait until the rest of the body has been sent or the connection has closed."""
        if self._body_task is not None and connection.transport is not None:
            connection.on_disconnect = self._body_task.cancel
            await asyncio.wait([self._body_task])
            connection.on_disconnect = None
        # Closing the connection would discard the part of the body that is still buffered.
        await connection.flush_request_data()

    async def stop_sending(self) -> None:
        task, self._body_task = self._body_task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _send_remaining_body(self, connection: UpstreamConnection) -> None:
        # Connection errors can be ignored here. The upstream connection reports its own failure, possibly
        # after delivering a response, and a client disconnect cancels the handler.
        try:
            await self.body.send_remaining(connection)
        except OSError:
            return
        except MalformedBodyError as problem:
            if not self.client.half_closed:
                connection.abort_request(UpstreamError(problem.detail))
                return
        if not connection.response_started:
            connection.set_idle_timeout(self.response_timeout)
        self._body_task = None
        self.forward_half_close()


def format_authority(instance: Instance) -> str:
    return f"{format_url_host(strip_zone(instance.ip))}:{instance.port}"


def _parse_header[T](header_values: dict[bytes, bytes], name: bytes, parse: Callable[[str], T]) -> T | None:
    value = header_values.get(name)
    if value is None:
        return None
    text = value.decode(errors="replace")
    try:
        return parse(text)
    except ValueError as error:
        raise bad_value(name.decode().title(), text, str(error)) from None

"""The aiohttp protocol that handles the requests that the HTTP fast path passes on.

The registry and the sidecar both build on this class.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from aiohttp import EMPTY_PAYLOAD, StreamReader, web
from aiohttp.http import RawRequestMessage

if TYPE_CHECKING:
    from collections.abc import Callable

_NON_ASCII_BYTE: Final = re.compile(rb"[\x80-\xff]")

# Effectively disables aiohttp's keep-alive timeout. aiohttp does not see fast-path requests, so it would
# otherwise close a busy connection as idle.
_NEVER: Final = 10 * 365 * 86400.0


class AiohttpConnection(web.RequestHandler):
    """An aiohttp request handler that works around two problems in the C parser of aiohttp 3.14.

    - The parser leaks the last trailer of a chunked message into the headers of the next message. The
      connection is therefore closed after a chunked request.
    - The parser rejects non-ASCII bytes in the request line, as sent by ``curl 'localhost/x?q=é'``. Such
      bytes are therefore percent-encoded before parsing.

    This class relies on four private attributes of aiohttp: ``_messages`` (the queue of parsed requests),
    ``_waiter`` (a future that is pending while aiohttp waits for a request), ``_request_factory`` and
    ``_upgraded``. The tests fail if any of them changes.
    """

    __slots__ = ("_expects_request_line", "latest_request_body")

    def __init__(self, manager: web.Server, **options: Any) -> None:
        super().__init__(manager, keepalive_timeout=_NEVER, **options)
        self._request_factory = _close_after_chunked_request(manager.request_factory)
        self.latest_request_body: StreamReader = EMPTY_PAYLOAD
        self._expects_request_line = True
        """Whether the data that follows the latest request body starts a new request line."""

    def data_received(self, data: bytes) -> None:
        if self._expects_request_line and self.latest_request_body.is_eof():
            if not data.isascii():
                line, end, rest = data.partition(b"\n")
                data = _NON_ASCII_BYTE.sub(lambda byte: b"%%%02X" % ord(byte[0]), line) + end + rest
            self._expects_request_line = b"\n" not in data
        super().data_received(data)
        if self._messages:
            message, body = self._messages[-1]
            if isinstance(message, RawRequestMessage):
                self.latest_request_body = body
                self._expects_request_line = True
            else:
                self.handle_parser_error(shorten_parser_error(message.message))
        if self._upgraded:
            self._expects_request_line = False

    def handle_parser_error(self, reason: str) -> None:
        """Called on malformed HTTP. aiohttp sends the error response after all earlier responses."""

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        # Break the reference cycle between the body and this connection.
        self.latest_request_body = EMPTY_PAYLOAD

    def is_idle(self) -> bool:
        """Return whether aiohttp has responded to all requests and is waiting for the next one."""
        return self._waiter is not None and not self._waiter.done()

    def has_queued_requests(self) -> bool:
        return bool(self._messages)


def shorten_parser_error(message: str) -> str:
    """Strip the quoted request data from an aiohttp parser error message."""
    return message.partition("\n")[0].partition(" when reading")[0].strip().rstrip(":")


def _close_after_chunked_request(
    make_request: Callable[..., web.BaseRequest],
) -> Callable[..., web.BaseRequest]:
    def make(message: RawRequestMessage, *rest: Any) -> web.BaseRequest:
        return make_request(message._replace(should_close=True) if message.chunked else message, *rest)

    return make

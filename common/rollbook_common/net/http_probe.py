"""A minimal HTTP/1.1 client that sends one request and returns only the status code.

The health checks of the registry, the sidecar and the CLI use it, as do the sidecar's reload requests. A
general-purpose client would be a poor fit: it retries, resolves host names itself, which would bypass the
registry's address filter, and adds several megabytes to every sidecar.

The caller opens and closes the connection and applies its own timeout. The peer is not trusted, so the
response is read one line at a time, and both the length and the number of lines are limited.

h11 receives only the status lines. The status alone decides the result, and hand-written health endpoints
often send headers that h11 would reject, or omit the blank line for which it would wait.
"""

import asyncio
import contextlib
import functools
from http import HTTPStatus
from typing import Final

lazy import h11

HEALTHY_STATUSES: Final = range(200, 400)
"""Status codes that pass a health check. The kubelet accepts the same range."""

MAX_INTERIM_RESPONSES: Final = 8
"""The probe gives up after this many 1xx responses."""

MAX_INTERIM_LINES: Final = 128
"""Maximum number of lines after the status line of a 1xx response, including the final blank line."""

_DEFAULT_STREAM_LIMIT: Final = 65536  # asyncio's default for a StreamReader
_READ_SIZE: Final = 65536

_MAX_STATUS: Final = 599
_STATUS_BYTES: Final = len("HTTP/1.1 200 ")  # the reason phrase is ignored


class InvalidResponseError(Exception):
    """The peer did not send a valid final status line.

    The message never quotes the response. The registry shows it to API clients, who could otherwise use
    health checks to read the banners of services that only the registry can reach.

    Attributes:
        line: The line that was received in place of a status line, or empty for any other error.
    """

    def __init__(self, message: str, line: bytes = b"") -> None:
        super().__init__(message)
        self.line = line


def encode_request(method: str, path: str, *, authority: str, user_agent: str) -> bytes:
    """Return a request without a body. ``path`` must already be percent-encoded."""
    content_length = "" if method == "GET" else "Content-Length: 0\r\n"
    return (
        f"{method} {path} HTTP/1.1\r\nHost: {authority}\r\nUser-Agent: {user_agent}\r\n"
        f"Accept: */*\r\n{content_length}Connection: close\r\n\r\n"
    ).encode()


async def read_final_status(
    reader: asyncio.StreamReader, *, limit: int = _DEFAULT_STREAM_LIMIT, lenient: bool = False
) -> int:
    """Return the status code of the final response, skipping interim responses (RFC 9110, section 15.2).

    Args:
        reader: The stream to read from. The headers and body of the final response are left unread.
        limit: The line length limit that ``reader`` was created with, for use in error messages.
        lenient: Accept a status line that is not properly terminated, as a hand-written server may send.

    Raises:
        InvalidResponseError: The response is not HTTP/1.x, is incomplete, or exceeds a limit.
        OSError: The connection failed.
    """
    for _ in range(MAX_INTERIM_RESPONSES):
        line = await _read_line(reader, limit, allow_partial=lenient)
        status = _parse_status(line[:_STATUS_BYTES])
        if status is None:
            raise InvalidResponseError("the response is not HTTP/1.x", line)
        # 101 Switching Protocols is final, because whatever follows it is no longer HTTP.
        if status >= HTTPStatus.OK or status == HTTPStatus.SWITCHING_PROTOCOLS:
            return status
        await _skip_headers(reader, limit)
    raise InvalidResponseError("too many interim (1xx) responses")


async def discard_response(reader: asyncio.StreamReader, *, timeout: float) -> None:
    """Read and discard the rest of the response for up to ``timeout`` seconds.

    Some applications log an error if the client disconnects before they have sent the whole response.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            while await reader.read(_READ_SIZE):
                pass


@functools.lru_cache(maxsize=64)  # h11 would otherwise add 25% to the CPU time of a health check
def _parse_status(line: bytes) -> int | None:
    connection = h11.Connection(h11.CLIENT)
    # h11 expects a request before a response, and accepts status 101 only if the request offered an upgrade.
    connection.send(h11.Request(method="GET", target="/", headers=[("Host", ""), ("Upgrade", "any")]))
    connection.receive_data(line.rstrip(b"\r\n") + b"\r\n\r\n")
    with contextlib.suppress(h11.RemoteProtocolError):
        match connection.next_event():
            case h11.Response() | h11.InformationalResponse() as response:
                if response.http_version in {b"1.0", b"1.1"} and response.status_code <= _MAX_STATUS:
                    return response.status_code
    return None


async def _skip_headers(reader: asyncio.StreamReader, limit: int) -> None:
    for _ in range(MAX_INTERIM_LINES):
        if not (await _read_line(reader, limit)).strip():
            return
    raise InvalidResponseError("too many headers in an interim (1xx) response")


async def _read_line(reader: asyncio.StreamReader, limit: int, *, allow_partial: bool = False) -> bytes:
    try:
        line = await reader.readline()
    except ValueError:
        raise InvalidResponseError(f"a line of the response exceeds the limit of {limit} bytes") from None
    if line.endswith(b"\n") or (line and allow_partial):
        return line
    raise InvalidResponseError("the connection was closed before a response was received")

"""Relays HTTP responses and WebSocket traffic from an instance to the client.

Responses are written directly to the client's connection. The handler then returns a placeholder response, so
that aiohttp does not write anything itself.
"""

import contextlib
import socket
import struct
from typing import Final

from aiohttp import HttpVersion11, StreamReader, web

from rollbook.model import Instance
from rollbook_common.net.aiohttp_internals import (
    AlreadySentResponse,
    RawInput,
    ResponseHead,
    get_raw_writer,
    take_unread_data,
)
from rollbook_sidecar.proxy.core import headers, response_urls
from rollbook_sidecar.proxy.replayable_request import UpstreamRequest, format_authority
from rollbook_sidecar.proxy.upstream_connection import UpstreamConnection, UpstreamError

NO_CONTENT: Final = 204
_BODILESS_STATUSES: Final = frozenset({NO_CONTENT, 304})
_DECODED_ENCODINGS: Final = frozenset({b"chunked", b"identity"})
"""Transfer encodings that need no further decoding after aiohttp's parser has run."""

SENT_KEEP_ALIVE: Final = AlreadySentResponse(keep_alive=True)
SENT_AND_CLOSE: Final = AlreadySentResponse(keep_alive=False)


def filter_response_headers(message: ResponseHead) -> tuple[bytes, dict[bytes, bytes]]:
    try:
        return headers.filter_headers(message.raw_headers)
    except ValueError as error:
        raise UpstreamError(f"invalid HTTP response: {error}") from None


def _translate_response_headers(
    message: ResponseHead, proxied: UpstreamRequest, instance: Instance
) -> tuple[bytes, dict[bytes, bytes]]:
    lines, values = filter_response_headers(message)
    if not headers.URL_HEADERS.isdisjoint(values):
        lines = response_urls.translate_header_lines(lines, proxied.target, format_authority(instance))
    return lines, values


def abort_client(request: web.BaseRequest) -> None:
    """Close the client's connection in such a way that a truncated response cannot look complete."""
    transport = request.transport
    if transport is None or transport.is_closing():
        return
    if request.version < HttpVersion11:
        # Without chunked encoding, only a reset distinguishes a failure from the end of the body.
        with contextlib.suppress(OSError):
            transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
            )
    transport.abort()


def _encode_status_line(message: ResponseHead) -> bytes:
    return f"HTTP/1.1 {message.code} {message.reason}\r\n".encode("utf-8", "surrogateescape")


class RelayedResponse:
    __slots__ = ("_chunked", "_header_block", "_keep_alive", "_payload", "_request", "_write")

    def __init__(
        self, message: ResponseHead, payload: StreamReader, proxied: UpstreamRequest, instance: Instance
    ) -> None:
        request = proxied.request
        lines, values = _translate_response_headers(message, proxied, instance)
        encoding = values.get(b"transfer-encoding")
        if encoding is not None and not headers.parse_header_options(encoding) <= _DECODED_ENCODINGS:
            raise UpstreamError("the response uses an unsupported transfer encoding")
        is_http11 = request.version >= HttpVersion11
        keep = request.keep_alive
        length = values.get(b"content-length")
        chunked = False
        framing = b""
        if request.method == "HEAD" or message.code in _BODILESS_STATUSES:
            if length is not None and message.code != NO_CONTENT and not message.chunked:
                framing = b"Content-Length: %b\r\n" % length
        elif length is not None and not message.chunked:
            framing = b"Content-Length: %b\r\n" % length
        elif is_http11:
            chunked = True
            framing = b"Transfer-Encoding: chunked\r\n"
        else:
            keep = False
        if not keep:
            framing += b"Connection: close\r\n"
        elif not is_http11:
            framing += b"Connection: keep-alive\r\n"
        self._header_block = b"".join(
            (_encode_status_line(message), lines, headers.VIA_LINE, framing, b"\r\n")
        )
        self._chunked = chunked
        self._keep_alive = keep
        self._payload = payload
        self._request = request
        self._write = get_raw_writer(request)

    async def relay_response(self) -> web.StreamResponse:
        payload, write = self._payload, self._write
        if payload.is_eof() and payload.exception() is None:
            # Most responses arrive in one piece, so send the headers and the body in a single write.
            await write(
                self._header_block + headers.frame_whole_body(payload.read_nowait(-1), chunked=self._chunked)
            )
        else:
            await write(self._header_block)
            try:
                while data := await payload.readany():
                    await write(headers.frame_body_part(data, chunked=self._chunked))
            except UpstreamError:
                # Forward the data that arrived before the failure, because it may explain what went wrong. Do
                # not wait for the client to read it.
                transport = self._request.transport
                if (data := take_unread_data(payload)) and transport is not None:
                    transport.write(headers.frame_body_part(data, chunked=self._chunked))
                raise
            if self._chunked:
                await write(headers.frame_body_part(b"", chunked=True))
        return SENT_KEEP_ALIVE if self._keep_alive else SENT_AND_CLOSE


async def relay_interim_response(message: ResponseHead, request: web.BaseRequest) -> None:
    if request.version < HttpVersion11:
        return
    lines, _ = filter_response_headers(message)
    await get_raw_writer(request)(b"%b%b\r\n" % (_encode_status_line(message), lines))


async def relay_websocket(
    message: ResponseHead, proxied: UpstreamRequest, instance: Instance, connection: UpstreamConnection
) -> web.StreamResponse:
    request = proxied.request
    lines, _ = _translate_response_headers(message, proxied, instance)
    write = get_raw_writer(request)
    client_data = RawInput(request, connection.write_tunnel_data, connection.close)
    payload = connection.start_tunnel(client_data.resume_reading)
    await write(
        b"HTTP/1.1 101 Switching Protocols\r\n%bConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n" % lines
    )
    client_data.start()
    proxied.forward_half_close()
    while data := await payload.readany():
        await write(data)
    if request.transport is not None and not request.transport.is_closing():
        # The instance may still be reading.
        with contextlib.suppress(OSError):
            request.transport.write_eof()
        await connection.wait_until_closed()
    return SENT_AND_CLOSE

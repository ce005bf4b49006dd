"""A lightweight Nacos gRPC client that reads and writes HTTP/2 frames directly.

``grpc.aio`` would be the bottleneck, because it takes longer to receive a message than the registry takes to
send it. The flow-control windows start at their maximum size, so the client never has to update them.
"""

import asyncio
import contextlib
import ssl
import struct
from collections.abc import Callable
from typing import Final, Self, cast

from hpack import Encoder
from hpack.struct import NeverIndexedHeaderTuple

START_TIMEOUT: Final = 60.0

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_ACK = _END_STREAM = 1
_END_HEADERS = 4
_LARGEST_WINDOW: Final = 2**31 - 1
_FRAME_HEAD: Final = struct.Struct(">BHBBI")
_MESSAGE_HEAD: Final = struct.Struct(">BI")
_MAX_FRAME: Final = 16_384


def _frame(kind: int, payload: bytes = b"", flags: int = 0, stream_id: int = 0) -> bytes:
    return _FRAME_HEAD.pack(len(payload) >> 16, len(payload) & 0xFFFF, kind, flags, stream_id) + payload


def _headers(path: str) -> bytes:
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "localhost",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    # Disable HPACK indexing so that every call can reuse the encoded headers.
    return Encoder().encode([NeverIndexedHeaderTuple(*header) for header in headers.items()])


_REQUEST_HEADERS: Final = _headers("/Request/request")
_STREAM_HEADERS: Final = _headers("/BiRequestStream/requestBiStream")
_BEGIN: Final = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + _frame(_SETTINGS, struct.pack(">HI", 4, _LARGEST_WINDOW))
    + _frame(_WINDOW_UPDATE, struct.pack(">I", _LARGEST_WINDOW - 65_535))
    + _frame(_HEADERS, _STREAM_HEADERS, _END_HEADERS, 1)
)


class GrpcClient(asyncio.Protocol):
    """An HTTP/2 connection with one bidirectional stream.

    Attributes:
        on_message: Called with each message on the stream. By default, messages are queued for :meth:`read`.
    """

    def __init__(self) -> None:
        self._messages: asyncio.Queue[bytes] = asyncio.Queue()
        self.on_message: Callable[[bytes], object] = self._messages.put_nowait
        self._transport: asyncio.Transport
        self._received = b""
        self._partial: dict[int, bytearray] = {1: bytearray()}
        self._responses: dict[int, asyncio.Future[bytes]] = {}
        self._last_stream = 1

    @classmethod
    async def connect(cls, port: int, tls: ssl.SSLContext | None = None) -> Self:
        """Connect as soon as the port is open."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(START_TIMEOUT):
            while True:
                with contextlib.suppress(ConnectionRefusedError):
                    _, client = await loop.create_connection(cls, "127.0.0.1", port, ssl=tls)
                    return client
                await asyncio.sleep(0.05)

    def close(self) -> None:
        self._transport.close()

    def write(self, message: bytes) -> None:
        """Send a message on the stream."""
        self._transport.write(self._data_frames(message, 1))

    async def read(self) -> bytes:
        return await self._messages.get()

    async def request(self, message: bytes) -> bytes:
        self._last_stream += 2
        stream_id = self._last_stream
        self._partial[stream_id] = bytearray()
        response = self._responses[stream_id] = asyncio.get_running_loop().create_future()
        self._transport.write(
            _frame(_HEADERS, _REQUEST_HEADERS, _END_HEADERS, stream_id)
            + self._data_frames(message, stream_id, _END_STREAM)
        )
        result: bytes = await response
        return result

    @staticmethod
    def _data_frames(message: bytes, stream_id: int, flags: int = 0) -> bytes:
        data = _MESSAGE_HEAD.pack(0, len(message)) + message
        parts = [data[start : start + _MAX_FRAME] for start in range(0, len(data), _MAX_FRAME)]
        return b"".join(_frame(_DATA, part, flags if part is parts[-1] else 0, stream_id) for part in parts)

    # --- asyncio callbacks ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(_BEGIN)

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        start = 0
        while len(data) - start >= _FRAME_HEAD.size:
            high, low, kind, flags, stream_id = _FRAME_HEAD.unpack_from(data, start)
            end = start + _FRAME_HEAD.size + (high << 16 | low)
            if end > len(data):
                break
            self._receive_frame(kind, flags, stream_id, data[start + _FRAME_HEAD.size : end])
            start = end
        self._received = data[start:]

    def connection_lost(self, exc: Exception | None) -> None:
        for response in self._responses.values():
            if not response.done():
                response.set_exception(exc or ConnectionError("the server has closed the connection"))

    def _receive_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind == _DATA:
            partial = self._partial[stream_id]
            partial += payload
            if stream_id == 1:
                self._receive_messages(partial)
        elif kind == _HEADERS and flags & _END_STREAM:
            response = self._responses.pop(stream_id, None)
            if response is None:
                raise ConnectionError("the server has ended the stream")
            data = bytes(self._partial.pop(stream_id)[_MESSAGE_HEAD.size :])
            if not response.cancelled():
                response.set_result(data)
        elif kind in {_SETTINGS, _PING} and not flags & _ACK:
            self._transport.write(_frame(kind, payload if kind == _PING else b"", _ACK))
        elif kind in {_RESET, _GOAWAY}:
            self._transport.close()

    def _receive_messages(self, partial: bytearray) -> None:
        while len(partial) >= _MESSAGE_HEAD.size:
            _, size = _MESSAGE_HEAD.unpack_from(partial)
            end = _MESSAGE_HEAD.size + size
            if len(partial) < end:
                return
            message = bytes(partial[_MESSAGE_HEAD.size : end])
            del partial[:end]
            self.on_message(message)

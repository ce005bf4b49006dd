"""A minimal WebSocket client (RFC 6455) that is cheap enough to run thousands of sessions."""

import asyncio
import base64
import os
import ssl
from collections.abc import Callable, Mapping
from typing import Final, cast

from rollbook.protocol import MSGPACK_SUBPROTOCOL

_MASK: Final = bytes.fromhex("37fa213d")
_CLOSE: Final = 0x8


def masked(payload: bytes, *, is_text: bool = False) -> bytes:
    """Encode a client's frame. The mask is fixed, to keep the load generator fast."""
    size = len(payload)
    if size < 126:
        length = bytes((0x80 | size,))
    else:
        length = b"\xfe" + size.to_bytes(2) if size < 1 << 16 else b"\xff" + size.to_bytes(8)
    key = (_MASK * (size // 4 + 1))[:size]
    head = b"\x81" if is_text else b"\x82"
    return head + length + _MASK + (int.from_bytes(payload) ^ int.from_bytes(key)).to_bytes(size)


class WebSocket(asyncio.Protocol):
    def __init__(
        self,
        on_message: Callable[[WebSocket, bytes], None],
        path: str = "/session",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        self._path = path
        self._headers = {"Sec-WebSocket-Protocol": MSGPACK_SUBPROTOCOL, **(headers or {})}
        self.on_message = on_message
        self.failure = ""
        self._transport: asyncio.WriteTransport | None = None
        self._open: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports implement the asyncio interface without inheriting from it.
        self._transport = transport = cast("asyncio.WriteTransport", transport)
        key = base64.b64encode(os.urandom(16)).decode()
        headers = "".join(f"{name}: {value}\r\n" for name, value in self._headers.items())
        transport.write(
            (
                f"GET {self._path} HTTP/1.1\r\nHost: 127.0.0.1:7848\r\n"
                "Upgrade: websocket\r\nConnection: Upgrade\r\n"
                f"Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n"
                f"{headers}\r\n"
            ).encode()
        )

    def data_received(self, data: bytes) -> None:
        if self._buffer:
            data = self._buffer + data
            self._buffer = b""
        if not self._open.done():
            head, end, data = data.partition(b"\r\n\r\n")
            if not end:
                self._buffer = head
                return
            if not head.startswith(b"HTTP/1.1 101"):
                self._fail(head.decode(errors="replace"))
                return
            self._open.set_result(None)
        at, total = 0, len(data)
        while total - at >= 2:
            size, start = data[at + 1], at + 2
            if size == 126:
                size, start = int.from_bytes(data[at + 2 : at + 4]), at + 4
            elif size == 127:
                size, start = int.from_bytes(data[at + 2 : at + 10]), at + 10
            if total < start + size:
                break
            if data[at] & 0x0F == _CLOSE:
                self._fail(f"the server closed: {data[start : start + size]!r}")
                return
            at = start + size
            self.on_message(self, data[start:at])
        self._buffer = data[at:]

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(f"the connection was lost: {exc}")

    def write(self, frames: bytes) -> None:
        """Send one or more frames that were encoded with :func:`masked`."""
        assert self._transport is not None
        self._transport.write(frames)

    def close(self) -> None:
        self.failure = self.failure or "closed"
        if self._transport is not None:
            self._transport.abort()

    def _fail(self, why: str) -> None:
        self.failure = self.failure or why
        if not self._open.done():
            self._open.set_exception(ConnectionError(why))

    async def opened(self) -> None:
        await self._open


async def connect(
    port: int,
    on_message: Callable[[WebSocket, bytes], None],
    tls: ssl.SSLContext | None = None,
    *,
    path: str = "/session",
    headers: Mapping[str, str] | None = None,
) -> WebSocket:
    loop = asyncio.get_running_loop()
    _, socket = await loop.create_connection(
        lambda: WebSocket(on_message, path, headers), "127.0.0.1", port, ssl=tls
    )
    await socket.opened()
    return socket

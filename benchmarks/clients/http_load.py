"""A lightweight HTTP load generator that keeps one request in flight on each keep-alive connection.

To keep the server the bottleneck, it sends pre-encoded requests and parses only the status and length of each
response. Results include the CPU usage of both sides, so that this can be verified.
"""

import asyncio
import ssl
import urllib.request
from collections.abc import Iterator
from typing import Final, cast

CONNECTIONS: Final = 32
TIMEOUT: Final = 120.0
"""Seconds within which the expected number of responses must arrive."""

_END: Final = b"\r\n\r\n"
_LENGTH: Final = b"content-length: "
_CHUNKED: Final = b"transfer-encoding: chunked"
_LAST_CHUNK: Final = b"\r\n0\r\n\r\n"


def request(method: str, path: str, body: bytes = b"", *, token: str = "") -> bytes:
    """Encode a request with the headers of a typical HTTP client."""
    lines = [f"{method} {path} HTTP/1.1", "Host: 127.0.0.1:8848", "Accept: */*", "User-Agent: bench"]
    if token:
        lines.append(f"Authorization: Bearer {token}")
    if body:
        lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
    return "\r\n".join([*lines, "", ""]).encode() + body


def get(port: int, path: str) -> bytes:
    """Send one request, and return the response's body."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT) as answer:
        body: bytes = answer.read()
    return body


class Load(asyncio.Protocol):
    """A connection that sends the next request after each response.

    Args:
        requests: The encoded requests. The connection goes idle when they run out.
        status: The expected status code. Any other status is a failure.
    """

    def __init__(self, requests: Iterator[bytes], status: int) -> None:
        self._requests = requests
        self._good = f"HTTP/1.1 {status}".encode()
        self._transport: asyncio.WriteTransport | None = None
        self._head = b""
        self._missing = 0
        self._chunks = b""
        """The most recent bytes of a chunked response, used to detect the final chunk."""
        self.answered = 0
        self.failure = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports implement the asyncio interface without inheriting from it.
        self._transport = cast("asyncio.WriteTransport", transport)
        self._next()

    def data_received(self, data: bytes) -> None:
        if self._missing:
            self._missing -= len(data)
        elif self._chunks:
            self._receive_chunks(data)
            return
        else:
            data = self._head + data
            end = data.find(_END)
            if end < 0:
                self._head = data
                return
            self._head = b""
            if not data.startswith(self._good):
                self._fail(data[:500].decode(errors="replace"))
                return
            head = data[: end + 2].lower()
            at = head.find(_LENGTH)
            if at < 0 and _CHUNKED in head:
                self._receive_chunks(data[end + 2 :])
                return
            length = 0 if at < 0 else int(head[at + len(_LENGTH) : head.index(b"\r", at)])
            self._missing = end + len(_END) + length - len(data)
        if self._missing < 0:
            self._fail("received more bytes than the response's Content-Length")
        elif not self._missing:
            self.answered += 1
            self._next()

    def _receive_chunks(self, data: bytes) -> None:
        # Only one request is in flight, so no data can follow the final chunk.
        self._chunks = (self._chunks + data)[-len(_LAST_CHUNK) :]
        if self._chunks == _LAST_CHUNK:
            self._chunks = b""
            self.answered += 1
            self._next()

    def connection_lost(self, exc: Exception | None) -> None:
        self.failure = self.failure or f"the connection was lost: {exc}"

    def close(self) -> None:
        self.failure = self.failure or "closed"
        if self._transport is not None:
            self._transport.abort()

    def _next(self) -> None:
        request = next(self._requests, None)
        if request is not None and self._transport is not None:
            self._transport.write(request)

    def _fail(self, why: str) -> None:
        self.failure = f"expected {self._good.decode()}, got: {why}"
        self.close()


class HttpLoad:
    """Sends requests to one server over several connections and counts the responses.

    Args:
        port: The server's port.
        requests: The encoded requests, which all connections draw from.
        status: The expected status code. Any other status is a failure.
        connections: The number of connections.
        tls: The client's TLS context, or ``None`` for plaintext.
    """

    def __init__(
        self,
        port: int,
        requests: Iterator[bytes],
        status: int = 200,
        *,
        connections: int = CONNECTIONS,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._port = port
        self._connections = connections
        self._requests = requests
        self._status = status
        self._tls = tls
        self._loads: list[Load] = []

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(self._connections):
            _, load = await loop.create_connection(
                lambda: Load(self._requests, self._status), "127.0.0.1", self._port, ssl=self._tls
            )
            self._loads.append(load)

    def done(self) -> int:
        """Return the number of responses so far, or raise `RuntimeError` if a request failed."""
        for load in self._loads:
            if load.failure:
                raise RuntimeError(load.failure)
        return sum(load.answered for load in self._loads)

    async def until(self, count: int) -> None:
        """Send requests until ``count`` responses have arrived."""
        await self.start()
        try:
            async with asyncio.timeout(TIMEOUT):
                while self.done() < count:
                    await asyncio.sleep(0.01)
        finally:
            await self.stop()

    async def stop(self) -> None:
        for load in self._loads:
            load.close()
        self._loads.clear()
        await asyncio.sleep(0)

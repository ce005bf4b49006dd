"""Scripted upstreams and raw clients for the proxy's tests."""

import asyncio
import contextlib

from tests.support.timeouts import TIMEOUT

from rollbook.model import Instance
from rollbook.model.identifiers import format_instance_key

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
GET = b"GET /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\n\r\n"


def answer(body: bytes, *lines: str, status: str = "200 OK") -> bytes:
    """Return a response with a Content-Length."""
    head = "".join(f"{line}\r\n" for line in (*lines, f"Content-Length: {len(body)}"))
    return f"HTTP/1.1 {status}\r\n{head}\r\n".encode() + body


def at(port: int, ip: str = "127.0.0.1", **fields) -> Instance:
    """Return an instance on this machine."""
    return Instance(key=format_instance_key(ip=ip, port=port, cluster="DEFAULT"), ip=ip, port=port, **fields)


def port_of(caller) -> int:
    return caller.sidecar.lookup_port


class Backend:
    """An upstream server that sends scripted responses.

    Args:
        script: The responses in order, of which the last repeats. Each is the bytes to send, ``None`` to
            close the connection, or a coroutine function that takes the request head, reader, and writer and
            returns one of those values.
    """

    def __init__(self, *script) -> None:
        self.port = 0
        self.heads: list[bytes] = []
        self.connections = 0
        self.open = 0
        self.changed = asyncio.Event()
        self._script = list(script or (OK,))
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()

    @property
    def instance(self) -> Instance:
        return at(self.port)

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *exc) -> None:
        await self.stop()

    async def stop(self) -> None:
        self._server.close()
        self.close_connections()

    def close_connections(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    async def until(self, condition) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not condition():
                self.changed.clear()
                await self.changed.wait()

    async def _serve(self, reader, writer) -> None:
        self.connections += 1
        self.open += 1
        self._writers.add(writer)
        self.changed.set()
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                self.heads.append(head)
                self.changed.set()
                response = self._script.pop(0) if len(self._script) > 1 else self._script[0]
                if callable(response):
                    response = await response(head, reader, writer)
                if response is None:
                    break
                writer.write(response)
                await writer.drain()
        writer.close()
        self._writers.discard(writer)
        self.open -= 1
        self.changed.set()


class RawProxyClient:
    """A client that sends raw bytes."""

    def __init__(self, reader, writer) -> None:
        self.reader = reader
        self.writer = writer

    async def head(self) -> bytes:
        return await asyncio.wait_for(self.reader.readuntil(b"\r\n\r\n"), TIMEOUT)

    async def ask(self, data: bytes) -> tuple[bytes, bytes]:
        """Send a request, and return the headers and body of its response, which needs a Content-Length."""
        self.writer.write(data)
        head = await self.head()
        lengths = [line for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:")]
        return head, await asyncio.wait_for(self.reader.readexactly(int(lengths[0][15:])), TIMEOUT)

    async def rest(self) -> bytes:
        """Read until the connection is closed, and return the data."""
        try:
            return await asyncio.wait_for(self.reader.read(), TIMEOUT)
        except ConnectionError:
            return b""


@contextlib.asynccontextmanager
async def connected(port: int):
    """Yield a connected client, and abort its connection on exit."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        yield RawProxyClient(reader, writer)
    finally:
        writer.transport.abort()

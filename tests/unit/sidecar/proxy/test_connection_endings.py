"""Compares each way of ending a connection through the proxy with the same ending on a direct connection.

The peers use blocking sockets in threads, which gives them exact control over closes and resets.
"""

import asyncio
import contextlib
import http.client
import queue
import socket
import struct
import threading

import pytest
from tests.support.sidecar.proxy_peers import GET, OK, Backend, answer, at, connected, port_of
from tests.support.timeouts import TIMEOUT

from rollbook_sidecar.proxy.upstream_connection import UpstreamConnection
from rollbook_sidecar.transport import http_server

pytestmark = pytest.mark.slow

LOOPS = ("asyncio", "uvloop")

UPLOAD = bytes(8_000_000)
NO_LENGTH = b"HTTP/1.1 200 OK\r\n\r\n"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
SWITCHING = b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npart\r\n"


def read_head(peer):
    head = b""
    while not head.endswith(b"\r\n\r\n") and (byte := peer.recv(1)):
        head += byte
    return head


def read_to_end(peer):
    with peer.makefile("rb") as stream:
        return stream.read()


def read_response(client):
    """Return the status and the body, which is ``None`` if the client can tell that it is incomplete."""
    with http.client.HTTPResponse(client) as response:
        response.begin()
        try:
            return response.status, response.read()
        except ConnectionError, http.client.IncompleteRead:
            return response.status, None


@pytest.fixture
def compare(proxy):
    """Check that ``call`` returns ``expected``, both directly and through the proxy."""

    async def check(serve, call, expected, repeat=1):
        def accept():
            peer, _ = listener.accept()
            with peer:
                peer.settimeout(TIMEOUT)
                read_head(peer)
                serve(peer)

        def connect(port, path):
            with socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT) as client:
                return call(client, path)

        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(TIMEOUT)
            direct = listener.getsockname()[1]
            async with proxy(at(direct), outlier_failures=0) as caller:
                for place in [(direct, b"/")] + [(port_of(caller), b"/proxy/orders/")] * repeat:
                    found, _ = await asyncio.gather(
                        asyncio.to_thread(connect, *place), asyncio.to_thread(accept)
                    )
                    assert found == expected, place

    return check


def upload(client, path):
    with contextlib.suppress(ConnectionError):
        client.sendall(
            b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % (path, len(UPLOAD))
        )
        client.sendall(UPLOAD)
    return read_response(client)


async def test_rejection_during_an_upload(compare):
    def reject(peer):
        peer.recv(100_000, socket.MSG_WAITALL)
        peer.sendall(answer(b"too large", "Connection: close", status="413 Content Too Large"))

    await compare(reject, upload, (413, b"too large"), repeat=20)


@pytest.mark.parametrize("buffer_limit", [pytest.param(64 * 1024, marks=pytest.mark.thorough), len(UPLOAD)])
async def test_upload_continues_after_an_early_success(compare, monkeypatch, buffer_limit):
    """With the larger limit, much of the body is still in the proxy's buffer after its last write."""

    def limit_buffer(connection, transport):
        transport.set_write_buffer_limits(buffer_limit)
        connection_made(connection, transport)

    connection_made = UpstreamConnection.connection_made
    monkeypatch.setattr(UpstreamConnection, "connection_made", limit_buffer)
    received = []
    finished = threading.Semaphore(0)

    def accept_early(peer):
        peer.sendall(answer(b"", "Connection: close", status="202 Accepted"))
        with peer.makefile("rb") as stream:
            # Small reads keep the instance slower than the proxy.
            received.append(sum(len(stream.read(16)) for _ in range(len(UPLOAD) // 16)))
        finished.release()

    def call(client, path):
        response = upload(client, path)
        assert finished.acquire(timeout=TIMEOUT)
        return response, received.pop()

    await compare(accept_early, call, ((202, b""), len(UPLOAD)))


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
@pytest.mark.parametrize(
    ("response", "ending", "body"),
    [
        (NO_LENGTH + b"part", "close", b"part"),
        (NO_LENGTH + b"part", "half-close", b"part"),
        (NO_LENGTH + bytes(1_000_000), "close", bytes(1_000_000)),
        (NO_LENGTH + b"part", "reset", None),
        (CHUNKED, "close", None),
        (CHUNKED, "reset", None),
        (CHUNKED + b"0\r\n\r\n", "reset", b"part"),
        (OK[:-1], "close", None),
        (OK[:-1], "half-close", None),
        (OK, "reset", b"ok"),
    ],
    ids=lambda value: value if isinstance(value, str) else str(len(value or b"")),
)
async def test_instance_ends_the_connection(compare, version, response, ending, body):
    def serve(peer):
        peer.sendall(response)
        if ending == "reset":
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif ending == "half-close":
            peer.shutdown(socket.SHUT_WR)
            peer.recv(1)

    def call(client, path):
        client.sendall(b"POST %b HTTP/%b\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n" % (path, version))
        return read_response(client)

    await compare(serve, call, (200, body), repeat=3)


@pytest.mark.parametrize(("length", "sent"), [(0, 0), (len(UPLOAD), len(UPLOAD)), (5, 0)])
async def test_client_half_closes_after_its_request(compare, length, sent):
    def serve(peer):
        peer.sendall(answer(b"%d" % len(read_to_end(peer)), "Connection: close"))

    def call(client, path):
        # Node.js on macOS sets this option, which makes any urgent data part of the response.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)
        head = b"PUT %b HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % (path, length)
        client.sendall(head + UPLOAD[:sent])
        client.shutdown(socket.SHUT_WR)
        return read_response(client), client.recv(1)

    await compare(serve, call, ((200, b"%d" % sent), b""), repeat=3)


async def test_client_half_closes_during_the_response(compare):
    def serve(peer):
        peer.sendall(OK[:-2])
        read_to_end(peer)
        peer.sendall(b"ok")

    def call(client, path):
        client.sendall(b"GET %b HTTP/1.1\r\nHost: localhost\r\n\r\n" % path)
        read_head(client)
        client.shutdown(socket.SHUT_WR)
        return read_to_end(client)

    await compare(serve, call, b"ok", repeat=2)


@pytest.mark.parametrize("waits_for_handshake", [True, False])
async def test_client_half_closes_a_websocket(compare, waits_for_handshake):
    def serve(peer):
        peer.sendall(SWITCHING)
        peer.sendall(read_to_end(peer).upper())

    def call(client, path):
        request = b"GET %b HTTP/1.1\r\nHost: localhost\r\n%b" % (path, UPGRADE)
        if waits_for_handshake:
            client.sendall(request)
            read_head(client)
        client.sendall(b"bye" if waits_for_handshake else request + b"bye")
        client.shutdown(socket.SHUT_WR)
        return read_to_end(client).rpartition(b"\n")[2]

    await compare(serve, call, b"BYE", repeat=2)


async def test_instance_half_closes_a_websocket(compare):
    received = queue.Queue()

    def serve(peer):
        peer.sendall(SWITCHING + b"bye")
        peer.shutdown(socket.SHUT_WR)
        received.put(len(read_to_end(peer)))

    def call(client, path):
        client.sendall(b"GET %b HTTP/1.1\r\nHost: localhost\r\n%b" % (path, UPGRADE))
        read_head(client)
        data = read_to_end(client)
        client.sendall(UPLOAD)
        client.shutdown(socket.SHUT_WR)
        return data, received.get(timeout=TIMEOUT)

    await compare(serve, call, (b"bye", len(UPLOAD)), repeat=2)


async def test_half_close_follows_the_last_pipelined_request(proxy):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        client.writer.write(GET * 3)
        client.writer.write_eof()
        assert (await client.rest()).count(b"200 OK") == 3
        assert backend.connections == 1


@pytest.mark.parametrize("reaction", [None, answer(b"", status="503 Service Unavailable")])
async def test_request_that_the_instance_cancels_is_not_retried(proxy, reaction):
    async def cancel(head, reader, writer):
        await reader.read()
        return reaction

    async with Backend(cancel) as a, Backend(cancel) as b, proxy(a, b) as caller:
        async with connected(port_of(caller)) as client:
            client.writer.write(GET)
            client.writer.write_eof()
            assert (await client.rest())[:12] == (reaction or b"")[:12]
        assert len(a.heads + b.heads) == 1


async def test_frozen_instance_is_ejected_when_a_client_gives_up(proxy, service, eventually):
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        instance = at(frozen.getsockname()[1])
        async with proxy(instance) as caller:
            async with connected(port_of(caller)) as client:
                client.writer.write(GET)
                cached = await eventually(lambda: caller.sidecar.cache.get_cached_service(service("orders")))
                await eventually(lambda: cached.picker.feedback.silent(instance.key))
            await eventually(lambda: cached.picker.feedback.outliers)
            frozen.close()
            await eventually(lambda: not cached.picker.feedback.in_flight(instance.key))


async def test_half_closed_connections_are_limited(proxy, monkeypatch):
    monkeypatch.setattr(http_server, "MAX_HALF_CLOSED_CONNECTIONS", 1)
    half_closed, release = asyncio.Event(), asyncio.Event()

    async def wait(head, reader, writer):
        await reader.read()
        half_closed.set()
        await release.wait()
        return OK

    async with (
        Backend(wait) as backend,
        proxy(backend) as caller,
        connected(port_of(caller)) as first,
        connected(port_of(caller)) as second,
    ):
        for client in (first, second):
            client.writer.write(GET)
            client.writer.write_eof()
            await asyncio.wait_for(half_closed.wait(), TIMEOUT)
        assert await second.rest() == b""
        release.set()
        assert (await first.rest()).endswith(b"ok")


async def test_client_closes_during_an_upload(compare):
    bodies = []

    def serve(peer):
        started.release()
        bodies.append(read_to_end(peer))

    def call(client, path):
        client.sendall(
            b"PUT %b HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n" % path
        )
        assert started.acquire(timeout=TIMEOUT)

    started = threading.Semaphore(0)
    await compare(serve, call, None)
    assert not any(body.endswith(b"0\r\n\r\n") for body in bodies)

"""Compares each way of ending a connection through the proxy with the same ending on a direct connection.

The peers use blocking sockets in threads, which gives them exact control over closes and resets.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import socket
import struct
import threading

import pytest
from tests.support.sidecar.proxy_peers import OK, answer, at, port_of

LOOPS = ("asyncio", "uvloop")

UPLOAD = bytes(8_000_000)
NO_LENGTH = b"HTTP/1.1 200 OK\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npart\r\n"


def read_head(peer):
    head = b""
    while not head.endswith(b"\r\n\r\n") and (byte := peer.recv(1)):
        head += byte
    return head


def read_response(client):
    """Return the status and the body, which is ``None`` if the client can tell that it is incomplete."""
    with http.client.HTTPResponse(client) as response:
        response.begin()
        try:
            return response.status, response.read()
        except (ConnectionError, http.client.IncompleteRead):
            return response.status, None


@pytest.fixture
def compare(proxy):
    """Check that ``call`` returns ``expected``, both directly and through the proxy."""

    async def check(serve, call, expected, repeat=1):
        def accept():
            peer, _ = listener.accept()
            with peer:
                peer.settimeout(10)
                read_head(peer)
                serve(peer)

        def connect(port, path):
            with socket.create_connection(("127.0.0.1", port), timeout=10) as client:
                return call(client, path)

        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(10)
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


async def test_upload_continues_after_an_early_success(compare):
    received = []
    finished = threading.Semaphore(0)

    def accept_early(peer):
        peer.sendall(answer(b"", "Connection: close", status="202 Accepted"))
        with peer.makefile("rb") as stream:
            received.append(len(stream.read(len(UPLOAD))))
        finished.release()

    def call(client, path):
        response = upload(client, path)
        assert finished.acquire(timeout=10)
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


async def test_client_half_closes_after_its_request(compare):
    half_closed = threading.Semaphore(0)

    def serve(peer):
        assert half_closed.acquire(timeout=10)
        peer.sendall(answer(b"ok", "Connection: close"))

    def call(client, path):
        client.sendall(b"GET %b HTTP/1.1\r\nHost: localhost\r\n\r\n" % path)
        client.shutdown(socket.SHUT_WR)
        half_closed.release()
        return read_response(client), client.recv(1)

    await compare(serve, call, ((200, b"ok"), b""), repeat=3)


async def test_client_closes_during_an_upload(compare):
    bodies = []

    def serve(peer):
        started.release()
        with peer.makefile("rb") as stream:
            bodies.append(stream.read())

    def call(client, path):
        client.sendall(
            b"PUT %b HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n" % path
        )
        assert started.acquire(timeout=10)

    started = threading.Semaphore(0)
    await compare(serve, call, None)
    assert not any(body.endswith(b"0\r\n\r\n") for body in bodies)

"""The TLS layer between a TCP transport and a protocol, with real clients on both event loops."""

import asyncio
import gc
import random
import socket
import ssl
import struct
import weakref

import pytest
from tests.support.network.certificates import Authority
from tests.support.timeouts import until

from rollbook_registry.transport.tls_transport import start_tls

pytestmark = pytest.mark.slow

LOOPS = ("asyncio", "uvloop")


class Recorder(asyncio.Protocol):
    def __init__(self):
        self.received, self.events = bytearray(), []

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.received += data

    def pause_writing(self):
        self.events.append("paused")

    def resume_writing(self):
        self.events.append("resumed")

    def connection_lost(self, exc):
        self.events.append("lost")


class Link:
    """A server protocol and a blocking client socket. Call the client's methods in a thread."""

    def __init__(self, authority):
        self.authority, self.server = authority, Recorder()
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(*authority.issue())
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.client = socket.create_connection(listener.getsockname(), 30)
            self._accepted, _ = listener.accept()

    def accept(self, shutdown_timeout=60):
        return start_tls(self._accepted, self.context, self.server, shutdown_timeout=shutdown_timeout)

    async def connect(self, version=ssl.TLSVersion.TLSv1_3, **options):
        context = self.authority.trusted()
        context.maximum_version = version
        wrapping = asyncio.to_thread(
            context.wrap_socket, self.client, server_hostname="localhost", suppress_ragged_eofs=False
        )
        error, self.client = await asyncio.gather(self.accept(**options), wrapping)
        assert error is None

    def read_to_end(self):
        """Raises an error if the server closes the connection without close_notify."""
        return b"".join(iter(lambda: self.client.recv(1 << 20), b""))


@pytest.fixture
async def link(tmp_path):
    link = Link(Authority(tmp_path))
    yield link
    link.client.close()
    if hasattr(link.server, "transport"):
        await until(lambda: "lost" in link.server.events)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_messages_of_any_size_arrive_unchanged_in_both_directions(link, version):
    await link.connect(version)
    messages = [random.Random(size).randbytes(size) for size in (1, 4095, 4096, 4097, 16_385, 300_000)]
    for message in messages:
        await asyncio.to_thread(link.client.sendall, message)
        link.server.transport.write(memoryview(message))
    await until(lambda: link.server.received == b"".join(messages))
    link.server.transport.close()
    assert await asyncio.to_thread(link.read_to_end) == b"".join(messages)


async def test_writing_pauses_until_the_client_reads_and_close_sends_everything(link):
    await link.connect()
    sent = 0
    while not link.server.events:
        link.server.transport.write(bytes(100_000))
        sent += 100_000
    link.server.transport.close()
    await asyncio.to_thread(link.client.sendall, b"unread input must not reset the connection")
    assert len(await asyncio.to_thread(link.read_to_end)) == sent
    assert (link.server.events, link.server.received) == (["paused", "resumed"], b"")


async def test_large_data_is_encrypted_only_as_fast_as_the_client_reads(link):
    await link.connect()
    transport, data = link.server.transport, random.Random(1).randbytes(20_000_000)
    transport.writelines([b"first", memoryview(data)])
    last = bytearray(b"last")
    transport.write(last)
    last.clear()
    assert link.server.events == ["paused"]
    assert transport._tcp.get_write_buffer_size() < 40_000 < transport.get_write_buffer_size()
    with link.client.makefile("rb") as file:
        assert await asyncio.to_thread(file.read, len(data) + 9) == b"first" + data + b"last"
    await until(lambda: link.server.events == ["paused", "resumed"])


async def test_the_connection_ends_as_soon_as_the_client_confirms_a_close(link):
    await link.connect()
    link.server.transport.close()
    assert await asyncio.to_thread(link.read_to_end) == b""
    plain = await asyncio.to_thread(link.client.unwrap)
    assert await asyncio.to_thread(plain.recv, 1) == b""


async def test_a_client_that_never_closes_is_disconnected(link):
    await link.connect(shutdown_timeout=0.01)
    link.server.transport.close()
    await until(lambda: link.server.events == ["lost"])


@pytest.mark.parametrize("ending", ["close_notify", "fin", "reset", "garbage"])
async def test_the_protocol_learns_of_any_end_that_directly_follows_data(link, ending):
    await link.connect()
    link.client.sendall(b"last words")
    if ending == "close_notify":
        await asyncio.to_thread(link.client.unwrap)
    elif ending == "garbage":
        socket.socket.send(link.client, b"\x17\x03\x03\x00\x20" + bytes(32))
    elif ending == "fin":
        link.client.shutdown(socket.SHUT_WR)
    else:
        link.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        link.client.close()
    await until(lambda: link.server.events == ["lost"])
    if ending in {"close_notify", "fin"}:
        assert link.server.received == b"last words"


@pytest.mark.parametrize("is_successful", [True, False])
async def test_a_closed_connection_is_freed_without_a_garbage_collection(link, is_successful):
    gc.disable()
    try:
        if is_successful:
            await link.connect()
            link.client.close()
        else:
            link.client.sendall(b"\x16\x03\x01\x00\x04oops")
            assert isinstance(await link.accept(), ssl.SSLError)
        protocol, link.server = weakref.ref(link.server), None
        await until(lambda: protocol() is None)
    finally:
        gc.enable()

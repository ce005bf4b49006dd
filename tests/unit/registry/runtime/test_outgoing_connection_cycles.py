"""Health checks and the links between replicas leave no reference cycles behind, however they end."""

import asyncio
import contextlib
import functools
import socket
import ssl
import struct

import pytest
from tests.support.network.ports import free_port
from tests.support.programs.reference_cycles import assert_no_cycles
from tests.support.registry.replicas import Replicas
from tests.support.timeouts import TIMEOUT, until

from rollbook_common.net.address_filter import AddressFilter
from rollbook_registry.discovery.checks.core.verdict import ProbeTarget
from rollbook_registry.discovery.checks.probes import Prober
from rollbook_registry.replication import peer_connections
from rollbook_registry.replication.peer_connections import PeerConnections

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"], indirect=True),
]

# The registry runs on uvloop. The transports of asyncio's own event loop contain cycles.
LOOPS = ("uvloop",)

SHORT = 0.05


def serve_once(listener, context, response):
    """Accept a connection and send the response, or reset the connection if the response is ``None``."""
    with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
        connection = stack.enter_context(listener.accept()[0])
        listener.close()  # aiohttp may retry the request.
        connection.settimeout(TIMEOUT)
        if context is not None:
            connection = stack.enter_context(context.wrap_socket(connection, server_side=True))
        connection.recv(65536)
        if response is None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        else:
            connection.sendall(response)


def make_faulty_servers(authority, connect):
    """Return workloads that call ``connect`` with a port and a timeout, for servers that misbehave."""
    context = None
    if authority is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*authority.issue())

    async def respond(response, context=context):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(TIMEOUT)
            port = listener.getsockname()[1]
            serving = asyncio.create_task(asyncio.to_thread(serve_once, listener, context, response))
            await connect(port, TIMEOUT)
            await serving

    async def stay_silent():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            await connect(listener.getsockname()[1], SHORT)

    return {
        "status 200": lambda: respond(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"),
        "status 503": lambda: respond(b"HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n"),
        "garbage": lambda: respond(b"\xff\xfe is not part of any protocol\r\n\r\n"),
        "no response": lambda: respond(b""),
        "reset": lambda: respond(None),
        "no TLS": lambda: respond(b"HTTP/1.1 400 Bad Request\r\n\r\n", None),
        "timeout": stay_silent,
        "closed port": lambda: connect(free_port(), TIMEOUT),
    }


@pytest.mark.parametrize("is_http", [False, True], ids=["TCP", "HTTP"])
async def test_health_checks_leave_no_cycles(tls, is_http):
    kind = ("https" if tls else "http") if is_http else "tcp"
    with Prober(AddressFilter(allow=("127.0.0.0/8",))) as prober:

        async def probe(port, timeout):
            await prober.probe_target(ProbeTarget(kind, "127.0.0.1", port, "/"), timeout=timeout)

        await assert_no_cycles(make_faulty_servers(tls, probe))


class Link:
    """Two replicas whose link is established only when the test asks for it."""

    def __init__(self, monkeypatch):
        self.monkeypatch = monkeypatch
        self.ports = asyncio.Queue()
        self.is_idle = False
        connect = PeerConnections._run_outgoing_connection

        async def connect_on_request(peers, ordinal, address):
            self.is_idle = True
            port = await self.ports.get()
            await connect(peers, ordinal, address._replace(port=port))

        monkeypatch.setattr(PeerConnections, "_run_outgoing_connection", connect_on_request)
        monkeypatch.setattr(peer_connections, "MIN_PAUSE", 0.001)
        monkeypatch.setattr(peer_connections, "MAX_PAUSE", 0.001)

    async def start(self, replicas):
        self.replicas = replicas
        self.acceptor, self.dialer = [(await replicas.start(n)).server for n in range(2)]

    async def dial(self, port):
        await until(lambda: self.is_idle)
        self.is_idle = False
        self.ports.put_nowait(port)

    async def fail_to_connect(self, port, timeout=TIMEOUT):
        self.monkeypatch.setattr(peer_connections, "CONNECT_TIMEOUT", timeout)
        await self.dial(port)
        await until(lambda: self.is_idle)

    async def connect_and_end(self, end):
        self.monkeypatch.setattr(peer_connections, "CONNECT_TIMEOUT", TIMEOUT)
        await self.dial(self.acceptor.session_port)
        await until(lambda: self.acceptor._peers._connections and self.dialer._peers._connections)
        end(self.acceptor._peers._connections[1], self.dialer._peers._connections[0])
        await until(lambda: self.is_idle and not self.acceptor._peers._connections)

    async def use_another_secret(self):
        other = self.replicas.directory / "other-secret"
        other.write_text("what only one of them knows\n")
        with self.monkeypatch.context() as patch:
            patch.setattr(self.dialer._peers, "_secret_file", other)
            await self.fail_to_connect(self.acceptor.session_port)


LINK_ENDINGS = {
    "closed by the acceptor": lambda accepted, _: accepted.end_peer_connection("test"),
    "closed by the dialer": lambda _, dialed: dialed.end_peer_connection("test"),
    "aborted by the acceptor": lambda accepted, _: accepted._socket._writer.transport.abort(),
    "aborted by the dialer": lambda _, dialed: dialed._socket._writer.transport.abort(),
    "garbage from the acceptor": lambda accepted, _: accepted._socket._writer.transport.write(b"\xff" * 20),
    "garbage from the dialer": lambda _, dialed: dialed._socket._writer.transport.write(b"\xff" * 20),
    "full send buffer": lambda accepted, _: accepted.queue_message(bytes(accepted._max_unsent_bytes + 1)),
}


async def test_links_between_replicas_leave_no_cycles(tls, tmp_path, monkeypatch):
    link = Link(monkeypatch)
    async with contextlib.AsyncExitStack() as stack:
        settings = tls.settings() if tls else {}
        await link.start(Replicas(tmp_path, 2, stack, **settings))
        workloads = {name: functools.partial(link.connect_and_end, end) for name, end in LINK_ENDINGS.items()}
        workloads["wrong secret"] = link.use_another_secret
        await assert_no_cycles(workloads | make_faulty_servers(tls, link.fail_to_connect))

"""Tests for the order of responses and pushes in a session, including under backpressure."""

import asyncio

import pytest
import structlog
from tests.support.network.websocket_frames import Connection, Transport, encode_client_frame
from tests.support.registry.catalog import an_entry
from tests.support.registry.servers import make_api_context
from tests.support.timeouts import TIMEOUT

from rollbook import protocol
from rollbook_registry.api.sessions import connections
from rollbook_registry.api.sessions.connections import SessionServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.revocation import Revocations
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.transport.websocket import BINARY_OPCODE, ServerWebSocket

CODEC = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class SessionsHarness:
    """A registry with its sessions."""

    def __init__(self, directory):
        self.now = 1000.0
        self.registry = Registry(
            RegistrySettings(data_dir=directory, auth="none"),
            clock=lambda: self.now, wall=lambda: self.now,
        )  # fmt: skip
        self.sessions = SessionServer(make_api_context(self.registry), Revocations(lambda _: None))


class WebSocketPeer:
    """One client's connection."""

    def __init__(self, harness, *, blocked=False):
        self.transport = Transport()
        connection = Connection(transport=self.transport)
        connection.writing_paused = blocked
        self.socket = ServerWebSocket(connection, self.transport, protocol.MSGPACK_SUBPROTOCOL)
        self.socket.start(harness.sessions._add_connection(self.socket, UNRESTRICTED_CLIENT), 1 << 20)

    def send(self, *frames_):
        self.socket.data_received(
            b"".join(encode_client_frame(BINARY_OPCODE, CODEC.encode_frame(f)) for f in frames_)
        )

    def received(self):
        """Return the frames written since the last call."""
        data, self.transport.written = self.transport.written, b""
        found = []
        while data:
            size, start = data[1], 2
            if size == 126:
                size, start = int.from_bytes(data[2:4]), 4
            assert data[0] == 0x80 | BINARY_OPCODE
            found.append(CODEC.decode_registry_frame(data[start : start + size]))
            data = data[start + size :]
        return found

    def first(self):
        """The first frame that was written."""
        return CODEC.decode_registry_frame(self.transport.written[2 : 2 + self.transport.written[1]])

    def received_types(self):
        return [type(f) for f in self.received()]


@pytest.fixture
async def harness(tmp_path):
    return SessionsHarness(tmp_path)


async def run_loop_once():
    """Let the event loop run one iteration."""
    await asyncio.sleep(0)


async def test_response_is_written_immediately_and_push_in_the_next_iteration(harness):
    client = WebSocketPeer(harness)
    client.send(protocol.Attach(lease="a"), protocol.Subscribe(id=1, service="orders"))
    client.send(protocol.Register(id=2, entries=[an_entry()]))
    assert client.received_types() == [protocol.Attached, protocol.Done]
    await run_loop_once()
    assert client.received_types() == [protocol.Snapshot]


async def test_a_blocked_client_gets_its_responses_first_and_then_all_changes(harness):
    client, provider = WebSocketPeer(harness), WebSocketPeer(harness)
    provider.send(protocol.Attach(lease="a"))
    client.send(protocol.Subscribe(id=1, service="orders"))
    await run_loop_once()
    (snapshot,) = client.received()
    client.send(protocol.Ack(service="orders", revision=snapshot.revision))
    client.socket.pause_writing()
    for port in (1, 2, 3):
        provider.send(protocol.Register(id=port, entries=[an_entry(port)]))
        await run_loop_once()
    client.send(protocol.Ping(n=1), protocol.Ping(n=2))
    await run_loop_once()
    assert client.received() == []
    client.socket.resume_writing()
    assert client.received() == [protocol.Pong(n=1), protocol.Pong(n=2)]
    await run_loop_once()
    (delta,) = client.received()
    assert sorted(i.port for i in delta.put) == [1, 2, 3]


async def test_reading_pauses_while_too_many_responses_are_unsent(harness, monkeypatch):
    monkeypatch.setattr(connections, "MAX_UNSENT_RESPONSES", 10)
    client = WebSocketPeer(harness)
    client.socket.pause_writing()
    client.send(*(protocol.Ping(n=n) for n in range(10)))
    assert client.transport.reading
    client.send(protocol.Ping(n=10))
    assert not client.transport.reading
    client.socket.resume_writing()
    assert [f.n for f in client.received()] == list(range(11))
    assert client.transport.reading


async def test_a_lost_connection_leaves_nothing_behind(harness):
    client = WebSocketPeer(harness)
    client.send(protocol.Attach(lease="a"), protocol.Register(id=2, entries=[an_entry()]))
    client.send(protocol.Subscribe(id=1, service="orders"))
    assert (len(harness.sessions), len(harness.sessions._timers)) == (1, 1)
    client.socket.connection_lost(None)
    await run_loop_once()
    assert (len(harness.sessions), len(harness.sessions._timers)) == (0, 0)
    assert harness.registry.subscriptions.subscription_count == 0
    assert harness.registry.catalog.get_lease("a").holder is None
    assert client.received_types() == [protocol.Attached, protocol.Done]


async def test_a_client_that_connects_blocked_gets_its_frames_later(harness):
    client = WebSocketPeer(harness, blocked=True)
    client.send(protocol.Subscribe(id=1, service="orders"), protocol.Ping(n=1))
    await run_loop_once()
    assert client.received() == []
    client.socket.resume_writing()
    await run_loop_once()
    assert client.received_types() == [protocol.Pong, protocol.Snapshot]


def raise_error(_):
    raise ValueError("a bug")


async def test_write_failure_closes_only_the_affected_session(harness):
    clients, provider = [WebSocketPeer(harness) for _ in range(3)], WebSocketPeer(harness)
    provider.send(protocol.Attach(lease="a"))
    for client in clients:
        client.send(protocol.Subscribe(id=1, service="orders"))
    clients[1].transport.write = raise_error
    with structlog.testing.capture_logs() as logged:
        await run_loop_once()
        harness.sessions.announce_initial_sync()
        clients[1].send(protocol.Ping())
    expected = [protocol.Snapshot, protocol.Settled]
    assert [client.received_types() for client in clients] == [expected, [], expected]
    assert [client.transport.closed for client in clients] == [False, True, False]
    assert [e["event"] for e in logged] == ["session_failed"], "logged once"


async def test_a_goodbye_that_fails_for_one_client_reaches_the_others(harness, monkeypatch):
    clients = [WebSocketPeer(harness) for _ in range(3)]
    original_close = ServerWebSocket.close

    def close(socket, *how):
        (raise_error if socket is clients[1].socket else lambda _: original_close(socket, *how))(how)

    monkeypatch.setattr(ServerWebSocket, "close", close)
    stopping = asyncio.create_task(harness.sessions.stop_sessions("over"))
    await run_loop_once()
    assert [protocol.Goodbye(reason="over") for _ in clients[::2]] == [
        client.first() for client in clients[::2]
    ]
    assert [client.transport.closed for client in clients] == [False, True, False]
    for client in clients:
        client.socket.connection_lost(None)
    await stopping


async def test_session_checks_continue_after_a_failure(harness, monkeypatch):
    checked = asyncio.Event()
    failures = iter([ValueError("a bug")])

    def check_sessions():
        for error in failures:
            raise error
        checked.set()

    monkeypatch.setattr(harness.sessions, "_check_interval", 0.001)
    monkeypatch.setattr(harness.sessions, "close_unresponsive", check_sessions)
    running = asyncio.create_task(harness.sessions.run_session_checks())
    await asyncio.wait_for(checked.wait(), TIMEOUT)
    running.cancel()


async def test_session_is_closed_when_unsent_responses_exceed_the_byte_limit(harness, monkeypatch):
    monkeypatch.setattr(connections, "MAX_UNSENT_BYTES_PER_SESSION", 10_000)
    client, provider = WebSocketPeer(harness), WebSocketPeer(harness)
    provider.send(protocol.Attach(lease="a"))
    for n in range(10):
        provider.send(protocol.Register(id=n, entries=[an_entry(service=f"service-{n}" + "x" * 100)]))
    client.socket.pause_writing()
    handled = []
    handle_request = client.socket._listener.session._handle_request
    monkeypatch.setattr(
        type(client.socket._listener.session),
        "_handle_request",
        lambda _, frame: (handled.append(frame), handle_request(frame)),
    )
    # Each response is larger than 1,000 bytes.
    client.send(*(protocol.Follow(id=n, pattern="*") for n in range(100)))
    assert len(handled) < 10
    await run_loop_once()
    await run_loop_once()
    assert len(harness.sessions) == 1, "only the provider's session should remain"
    assert int.from_bytes(client.transport.written[2:4]) == connections.SessionCloseCode.NOT_READING
    assert len(client.transport.written) < 200
    client.socket.resume_writing()
    client.send(protocol.Ping())
    assert len(handled) < 10

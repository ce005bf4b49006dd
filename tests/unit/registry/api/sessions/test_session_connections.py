"""Responses and pushes of a session in their order, also for slow clients."""

from __future__ import annotations

import asyncio

import pytest
import structlog
from tests.support.network.websocket_frames import Connection, Transport, said
from tests.support.registry.catalog import an_entry
from tests.support.registry.servers import make_api_context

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


class End:
    """One client's connection."""

    def __init__(self, harness, *, blocked=False):
        self.transport = Transport()
        connection = Connection(transport=self.transport)
        connection.writing_paused = blocked
        self.socket = ServerWebSocket(connection, self.transport, protocol.MSGPACK_SUBPROTOCOL)
        self.socket.start(harness.sessions._add_connection(self.socket, UNRESTRICTED_CLIENT), 1 << 20)

    def say(self, *frames_):
        self.socket.data_received(b"".join(said(BINARY_OPCODE, CODEC.encode_frame(f)) for f in frames_))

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

    def kinds(self):
        return [type(f) for f in self.received()]


@pytest.fixture
async def harness(tmp_path):
    return SessionsHarness(tmp_path)


async def turn():
    """Let what was to be done at the loop's next turn be done."""
    await asyncio.sleep(0)


async def test_a_response_is_written_at_once_and_its_push_in_the_next_iteration(harness):
    end = End(harness)
    end.say(protocol.Attach(lease="a"), protocol.Subscribe(id=1, service="orders"))
    end.say(protocol.Register(id=2, entries=[an_entry()]))
    assert end.kinds() == [protocol.Attached, protocol.Done]
    await turn()
    assert end.kinds() == [protocol.Snapshot]


async def test_a_blocked_client_gets_its_responses_first_and_then_all_changes(harness):
    end, provider = End(harness), End(harness)
    provider.say(protocol.Attach(lease="a"))
    end.say(protocol.Subscribe(id=1, service="orders"))
    await turn()
    (snapshot,) = end.received()
    end.say(protocol.Ack(service="orders", revision=snapshot.revision))
    end.socket.pause_writing()
    for port in (1, 2, 3):
        provider.say(protocol.Register(id=port, entries=[an_entry(port)]))
        await turn()
    end.say(protocol.Ping(n=1), protocol.Ping(n=2))
    await turn()
    assert end.received() == []
    end.socket.resume_writing()
    assert end.received() == [protocol.Pong(n=1), protocol.Pong(n=2)]
    await turn()
    (delta,) = end.received()
    assert sorted(i.port for i in delta.put) == [1, 2, 3]


async def test_a_client_that_does_not_read_is_not_read_until_it_does(harness, monkeypatch):
    monkeypatch.setattr(connections, "MAX_UNSENT_RESPONSES", 10)
    end = End(harness)
    end.socket.pause_writing()
    end.say(*(protocol.Ping(n=n) for n in range(10)))
    assert end.transport.reading
    end.say(protocol.Ping(n=10))
    assert not end.transport.reading
    end.socket.resume_writing()
    assert [f.n for f in end.received()] == list(range(11))
    assert end.transport.reading


async def test_a_lost_connection_leaves_nothing_behind(harness):
    end = End(harness)
    end.say(protocol.Attach(lease="a"), protocol.Register(id=2, entries=[an_entry()]))
    end.say(protocol.Subscribe(id=1, service="orders"))
    assert (len(harness.sessions), len(harness.sessions._timers)) == (1, 1)
    end.socket.connection_lost(None)
    await turn()
    assert (len(harness.sessions), len(harness.sessions._timers)) == (0, 0)
    assert harness.registry.subscriptions.subscription_count == 0
    assert harness.registry.catalog.get_lease("a").holder is None
    assert end.kinds() == [protocol.Attached, protocol.Done]


async def test_a_client_that_connects_blocked_gets_its_frames_later(harness):
    end = End(harness, blocked=True)
    end.say(protocol.Subscribe(id=1, service="orders"), protocol.Ping(n=1))
    await turn()
    assert end.received() == []
    end.socket.resume_writing()
    await turn()
    assert end.kinds() == [protocol.Pong, protocol.Snapshot]


def broken(_):
    raise ValueError("a bug")


async def test_a_client_that_cannot_be_written_to_is_closed_and_others_are_notified(harness):
    ends, provider = [End(harness) for _ in range(3)], End(harness)
    provider.say(protocol.Attach(lease="a"))
    for end in ends:
        end.say(protocol.Subscribe(id=1, service="orders"))
    ends[1].transport.write = broken
    with structlog.testing.capture_logs() as logged:
        await turn()
        harness.sessions.announce_initial_sync()
        ends[1].say(protocol.Ping())
    expected = [protocol.Snapshot, protocol.Settled]
    assert [end.kinds() for end in ends] == [expected, [], expected]
    assert [end.transport.closed for end in ends] == [False, True, False]
    assert [e["event"] for e in logged] == ["session_failed"], "logged once"


async def test_a_goodbye_that_fails_for_one_client_reaches_the_others(harness, monkeypatch):
    ends = [End(harness) for _ in range(3)]
    close_well = ServerWebSocket.close

    def close(socket, *how):
        (broken if socket is ends[1].socket else lambda _: close_well(socket, *how))(how)

    monkeypatch.setattr(ServerWebSocket, "close", close)
    parting = asyncio.create_task(harness.sessions.stop_sessions("over"))
    await turn()
    assert [protocol.Goodbye(reason="over") for _ in ends[::2]] == [end.first() for end in ends[::2]]
    assert [end.transport.closed for end in ends] == [False, True, False]
    for end in ends:
        end.socket.connection_lost(None)
    await parting


async def test_session_checks_continue_after_a_failure(harness, monkeypatch):
    looked = asyncio.Event()
    failures = iter([ValueError("a bug")])

    def look():
        for error in failures:
            raise error
        looked.set()

    monkeypatch.setattr(harness.sessions, "_check_interval", 0.001)
    monkeypatch.setattr(harness.sessions, "close_unresponsive", look)
    running = asyncio.create_task(harness.sessions.run_session_checks())
    await asyncio.wait_for(looked.wait(), 10)
    running.cancel()


async def test_a_client_with_too_many_unread_responses_is_closed_without_more_messages(harness, monkeypatch):
    monkeypatch.setattr(connections, "MAX_UNSENT_BYTES", 10_000)
    end, provider = End(harness), End(harness)
    provider.say(protocol.Attach(lease="a"))
    for n in range(10):
        provider.say(protocol.Register(id=n, entries=[an_entry(service=f"service-{n}" + "x" * 100)]))
    end.socket.pause_writing()
    handled = []
    take = end.socket._listener.session._handle_request
    monkeypatch.setattr(
        type(end.socket._listener.session),
        "_handle_request",
        lambda _, frame: (handled.append(frame), take(frame)),
    )
    # Each is answered with more than a thousand bytes.
    end.say(*(protocol.Follow(id=n, pattern="*") for n in range(100)))
    assert len(handled) < 10
    await turn()
    await turn()
    assert len(harness.sessions) == 1, "the provider's"
    assert int.from_bytes(end.transport.written[2:4]) == connections.SessionCloseCode.NOT_READING
    assert len(end.transport.written) < 200
    end.socket.resume_writing()
    end.say(protocol.Ping())
    assert len(handled) < 10

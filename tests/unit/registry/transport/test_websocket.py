"""Tests for the server-side WebSocket implementation."""

import asyncio
import struct

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st
from tests.support.network.websocket_frames import UPGRADE, Connection, Transport, encode_client_frame
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook_registry.transport import websocket
from rollbook_registry.transport.websocket import (
    BINARY_OPCODE,
    PARSE_SLICE_BYTES,
    TEXT_OPCODE,
    ServerWebSocket,
    encode_websocket_frame,
)

CLOSE, PING, PONG, CONTINUATION = 0x8, 0x9, 0xA, 0x0


def ping(n):
    return encode_client_frame(TEXT_OPCODE, b'{"type":"ping","n":%d}' % n)


class RecordingSocketListener:
    """Records a WebSocket's messages, flow control events, and close events."""

    def __init__(self):
        self.messages = []
        self.events = []
        self.on_message = lambda _: None

    def message_received(self, message):
        assert "ended" not in self.events
        self.messages.append(message)
        self.on_message(message)

    def pause_sending(self):
        self.events.append("block")

    def resume_sending(self):
        self.events.append("unblock")

    def websocket_closed(self):
        self.events.append("ended")


class WebSocketHarness:
    """A WebSocket connected to a fake transport and a recording listener."""

    def __init__(self, read_already=b"", max_message=1000):
        self.transport, self.listener = Transport(), RecordingSocketListener()
        self.connection = Connection(read_already, self.transport)
        self.socket = ServerWebSocket(self.connection, self.transport, "x")
        self.socket.start(self.listener, max_message)
        assert self.transport.protocol is self.socket

    def feed(self, *data):
        for piece in data:
            assert self.transport.reading, "nothing is read while reading is paused"
            self.socket.data_received(piece)


@pytest.fixture
async def harness():
    return WebSocketHarness()


# --- Messages ------------------------------------------------------------------------------------------


async def test_messages_are_received_however_data_is_split(harness):
    data = (
        encode_client_frame(BINARY_OPCODE, b"one")
        + encode_client_frame(TEXT_OPCODE, "zw\u00f6lf".encode())
        + encode_client_frame(BINARY_OPCODE, b"x" * 300)
    )
    harness.feed(*(data[n : n + 1] for n in range(len(data))))
    assert harness.listener.messages == [b"one", "zw\u00f6lf", b"x" * 300]
    harness.feed(data)
    assert len(harness.listener.messages) == 6


async def test_data_with_the_handshake_is_received():
    assert WebSocketHarness(read_already=encode_client_frame(BINARY_OPCODE, b"early")).listener.messages == [
        b"early"
    ]


async def test_fragments_are_joined_around_a_ping(harness):
    harness.feed(
        encode_client_frame(TEXT_OPCODE, b"a", final=False),
        encode_client_frame(PING, b"?"),
        encode_client_frame(CONTINUATION, b"b"),
    )
    assert harness.listener.messages == ["ab"]
    assert harness.transport.written == encode_websocket_frame(PONG, b"?")
    harness.feed(encode_client_frame(PONG, b"unasked"))
    assert harness.listener.events == []


@given(st.binary(max_size=70_000), st.sampled_from([TEXT_OPCODE, BINARY_OPCODE, PONG]))
def test_frames_follow_the_rfc(payload, opcode):
    data = encode_websocket_frame(opcode, payload)
    assert data[0] == 0x80 | opcode
    size, start = data[1], 2
    if size == 126:
        size, start = int.from_bytes(data[2:4]), 4
        assert size >= 126
    elif size == 127:
        size, start = int.from_bytes(data[2:10]), 10
        assert size >= 1 << 16
    assert (size, data[start:]) == (len(payload), payload)


@pytest.mark.parametrize("size", [0, 125, 126, 65_535, 65_536])
def test_frame_headers_at_the_length_limits(size):
    data = encode_websocket_frame(BINARY_OPCODE, bytes(size))
    assert len(data) - size == (2 if size < 126 else 4 if size < 65_536 else 10)


# --- Invalid frames ------------------------------------------------------------------------------------

INVALID_FRAMES = [
    (encode_client_frame(TEXT_OPCODE, b"\xff\xfe"), 1007),
    (encode_client_frame(BINARY_OPCODE, b"x" * 1000), 1009),
    (
        encode_client_frame(BINARY_OPCODE, b"x" * 999, final=False) + encode_client_frame(CONTINUATION, b"x"),
        1009,
    ),
    (encode_client_frame(BINARY_OPCODE, b"", reserved=0x40), 1002),
    (encode_client_frame(0x3, b""), 1002),
    (encode_client_frame(CONTINUATION, b"of nothing"), 1002),
    (encode_client_frame(PING, b"", final=False), 1002),
    (encode_client_frame(PING, b"x" * 126), 1002),
    (encode_client_frame(CLOSE, b"\x00"), 1002),
    (encode_client_frame(CLOSE, struct.pack("!H", 1005)), 1002),
]


@pytest.mark.parametrize(("wrong", "code"), INVALID_FRAMES)
async def test_invalid_frames_close_with_their_code(harness, wrong, code):
    harness.feed(
        encode_client_frame(BINARY_OPCODE, b"before") + wrong + encode_client_frame(BINARY_OPCODE, b"behind"),
        encode_client_frame(BINARY_OPCODE, b"after"),
    )
    assert harness.listener.messages == [b"before"]
    assert harness.listener.events == ["ended"]
    reason = b"a message must be smaller than 1000 bytes" if code == 1009 else b""
    assert harness.transport.written == encode_websocket_frame(CLOSE, struct.pack("!H", code) + reason)
    # The server keeps reading for a while; otherwise a TCP reset could discard the close frame.
    assert not harness.transport.closed


async def test_failing_listener_closes_its_connection(harness):
    def fail(_):
        raise ValueError("a bug")

    harness.listener.on_message = fail
    with structlog.testing.capture_logs() as logged:
        harness.feed(encode_client_frame(BINARY_OPCODE, b"one") + encode_client_frame(BINARY_OPCODE, b"two"))
    assert harness.listener.messages == [b"one"]
    assert harness.transport.written == encode_websocket_frame(CLOSE, struct.pack("!H", 1011))
    assert [(e["event"], str(e["exc_info"])) for e in logged] == [("session_failed", "a bug")]


# --- Closing -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("payload", [b"", struct.pack("!H", 1000), struct.pack("!H", 4000) + b"bye"])
async def test_close_frame_is_answered(harness, payload):
    harness.feed(encode_client_frame(CLOSE, payload))
    assert harness.transport.written == encode_websocket_frame(CLOSE, struct.pack("!H", 1000))
    assert harness.transport.closed
    assert harness.listener.events == ["ended"]


async def test_messages_after_close_are_dropped(harness):
    harness.socket.close(4002, "idle")
    assert harness.transport.written == encode_websocket_frame(CLOSE, struct.pack("!H", 4002) + b"idle")
    assert harness.listener.events == ["ended"]
    harness.feed(encode_client_frame(BINARY_OPCODE, b"late"), encode_client_frame(PING, b"late"))
    harness.socket.write_frame(b"late")
    harness.socket.close(1001)
    assert not harness.transport.closed
    assert harness.listener.messages == []
    harness.feed(encode_client_frame(CLOSE, struct.pack("!H", 4002)))
    assert harness.transport.closed
    assert harness.transport.written == encode_websocket_frame(CLOSE, struct.pack("!H", 4002) + b"idle")


async def test_closing_from_a_message_handler_drops_later_messages(harness):
    harness.listener.on_message = lambda _: harness.socket.close(1001)
    harness.feed(encode_client_frame(BINARY_OPCODE, b"one") + encode_client_frame(BINARY_OPCODE, b"two"))
    assert harness.listener.messages == [b"one"]


async def test_unanswered_close_times_out(monkeypatch):
    monkeypatch.setattr(websocket, "CLOSE_HANDSHAKE_TIMEOUT", 0.01)
    harness = WebSocketHarness()
    harness.socket.close(4002)
    await until(lambda: harness.transport.closed)


async def test_long_close_reason_is_truncated_at_a_character_boundary(harness):
    harness.socket.close(4003, "\u00e9" * 100)
    payload = harness.transport.written[2:]
    assert len(payload) <= 125
    assert payload[2:].decode() == "\u00e9" * 61


async def test_lost_connection_is_reported_once(harness):
    closed = harness.socket.wait_until_closed()
    assert not closed.done()
    harness.socket.connection_lost(None)
    assert harness.listener.events == ["ended"]
    assert harness.connection.told == ["connection_lost"]
    assert closed.done()
    harness.socket.write_frame(b"late")
    harness.socket.close(1000)
    harness.socket.data_received(encode_client_frame(BINARY_OPCODE, b"late"))
    assert (harness.transport.written, harness.listener.messages) == (b"", [])


async def test_listener_error_on_close_does_not_leak_the_connection(harness):
    def fail():
        raise ValueError("a bug")

    harness.listener.websocket_closed = fail
    closed = harness.socket.wait_until_closed()
    with pytest.raises(ValueError, match="a bug"):
        harness.socket.connection_lost(None)
    assert harness.connection.told == ["connection_lost"]
    assert closed.done()


# --- Flow control --------------------------------------------------------------------------------------


async def test_large_data_is_parsed_in_slices(harness):
    each = encode_client_frame(BINARY_OPCODE, b"x" * 10)
    count = 5 * PARSE_SLICE_BYTES // len(each)
    harness.feed(each * count)
    turns, seen = 0, 0
    while len(harness.listener.messages) < count:
        received = len(harness.listener.messages)
        assert 0 < received - seen <= PARSE_SLICE_BYTES // len(each) + 1
        assert not harness.transport.reading, "reading must pause until the buffer is parsed"
        seen = received
        turns += 1
        assert turns < 10
        await asyncio.sleep(0)
    assert turns >= 4
    assert harness.transport.reading
    harness.feed(each)
    assert len(harness.listener.messages) == count + 1


async def test_data_with_the_handshake_is_parsed_in_slices():
    each = encode_client_frame(BINARY_OPCODE, b"x" * 10)
    count = 5 * PARSE_SLICE_BYTES // len(each)
    harness = WebSocketHarness(each * count)
    turns = 0
    while (received := len(harness.listener.messages)) < count:
        assert received <= (turns + 1) * (PARSE_SLICE_BYTES // len(each) + 1)
        assert not harness.transport.reading, "reading must pause until the buffer is parsed"
        turns += 1
        assert turns < 10
        await asyncio.sleep(0)
    assert turns >= 4
    assert harness.transport.reading


async def test_reading_can_be_paused_during_the_handshake(harness):
    transport, listener = Transport(), RecordingSocketListener()
    connection = Connection(encode_client_frame(BINARY_OPCODE, b"early"), transport)
    socket = ServerWebSocket(connection, transport, "x")
    listener.on_message = lambda _: socket.pause_messages()
    socket.start(listener, 1000)
    assert listener.messages == [b"early"]
    assert not transport.reading
    socket.resume_messages()
    assert transport.reading


async def test_paused_connection_is_not_read(harness):
    harness.listener.on_message = lambda _: harness.socket.pause_messages()
    each = encode_client_frame(BINARY_OPCODE, b"x" * 10)
    harness.feed(each * (2 * PARSE_SLICE_BYTES // len(each)))
    received = len(harness.listener.messages)
    assert received <= PARSE_SLICE_BYTES // len(each)
    assert not harness.transport.reading
    for _ in range(5):
        await asyncio.sleep(0)
    assert len(harness.listener.messages) == received
    harness.listener.on_message = lambda _: None
    harness.socket.resume_messages()
    await until(lambda: harness.transport.reading)
    assert len(harness.listener.messages) == 2 * PARSE_SLICE_BYTES // len(each)


async def test_paused_connection_can_be_closed(harness):
    harness.socket.pause_messages()
    harness.socket.close(1001)
    harness.feed(encode_client_frame(CLOSE, b""))
    assert harness.transport.closed


async def test_blocked_client_gets_the_last_pong(harness):
    harness.socket.pause_writing()
    harness.feed(encode_client_frame(PING, b"1"), encode_client_frame(PING, b"2"))
    assert harness.transport.written == b""
    harness.socket.resume_writing()
    assert harness.transport.written == encode_websocket_frame(PONG, b"2")
    assert harness.listener.events == ["block", "unblock"]
    # The HTTP connection is notified too, so that the write timeout applies.
    assert harness.connection.told == ["pause_writing", "resume_writing"]


async def test_pong_that_blocks_again_does_not_resume_sending(harness):
    harness.socket.pause_writing()
    harness.feed(encode_client_frame(PING, b"1"))
    write = harness.transport.write

    def full(data):
        write(data)
        harness.socket.pause_writing()

    harness.transport.write = full
    harness.socket.resume_writing()
    assert harness.listener.events == ["block", "block"]


async def test_nothing_is_written_to_a_closing_connection(harness):
    harness.transport.close()
    harness.socket.write_frame(b"late")
    assert harness.transport.written == b""


# --- Over a real connection ----------------------------------------------------------------------------


async def read_frame(raw):
    first, size = await asyncio.wait_for(raw.reader.readexactly(2), TIMEOUT)
    if size == 126:
        size = int.from_bytes(await raw.reader.readexactly(2))
    return first & 0xF, await asyncio.wait_for(raw.reader.readexactly(size), TIMEOUT)


async def test_frames_pipelined_with_the_handshake_are_handled_in_order(registry, connect):
    raw = await connect(registry.server.session_port)
    await raw.say(UPGRADE + ping(1) + ping(2))
    head = await asyncio.wait_for(raw.reader.readuntil(b"\r\n\r\n"), TIMEOUT)
    assert head.startswith(b"HTTP/1.1 101")
    await raw.say(ping(3))
    codec = protocol.FrameCodec(protocol.JSON_SUBPROTOCOL)
    for n in (1, 2, 3):
        opcode, payload = await read_frame(raw)
        assert (opcode, codec.decode_registry_frame(payload).n) == (TEXT_OPCODE, n)
    await raw.say(encode_client_frame(PING, b"!") + encode_client_frame(CLOSE, b""))
    assert await read_frame(raw) == (PONG, b"!")
    assert await read_frame(raw) == (CLOSE, struct.pack("!H", 1000))
    assert await raw.closed() == b""
    await until(lambda: len(registry.server.connection_monitor.limiter) == 0)
    assert len(registry.server.sessions) == 0


async def test_open_session_does_not_keep_a_handler_task_running(registry, connect):
    def handler_tasks():
        names = (task.get_coro().__qualname__ for task in asyncio.all_tasks())
        return [name for name in names if name.startswith(("RequestHandler", "Sessions.session", "Upgrade"))]

    # As a control, verify that the handler task of an ordinary HTTP connection is found.
    plain = await connect(registry.server.session_port)
    await plain.say(b"GET /elsewhere HTTP/1.1\r\nHost: x\r\n\r\n")
    await plain.answer()
    assert len(handler_tasks()) == 1
    for _ in range(5):
        raw = await connect(registry.server.session_port)
        await raw.say(UPGRADE + ping(1))
        await asyncio.wait_for(raw.reader.readuntil(b"\r\n\r\n"), TIMEOUT)
        await read_frame(raw)
    await until(lambda: len(handler_tasks()) == 1)
    assert len(registry.server.sessions) == 5
    # The session stays open after the aiohttp handler has finished.
    await raw.say(ping(2))
    assert (
        protocol.FrameCodec(protocol.JSON_SUBPROTOCOL).decode_registry_frame((await read_frame(raw))[1]).n
        == 2
    )


@pytest.mark.slow
@pytest.mark.parametrize("behind_the_handshake", [False, True])
async def test_burst_of_thousands_of_frames_is_handled_in_order(registry, connect, behind_the_handshake):
    raw = await connect(registry.server.session_port)
    count = 5000
    frames_ = b"".join(ping(n) for n in range(count))
    sending = asyncio.create_task(raw.say(UPGRADE + frames_ if behind_the_handshake else UPGRADE))
    await asyncio.wait_for(raw.reader.readuntil(b"\r\n\r\n"), TIMEOUT)
    if not behind_the_handshake:
        await sending
        sending = asyncio.create_task(raw.say(frames_))
    codec = protocol.FrameCodec(protocol.JSON_SUBPROTOCOL)
    for n in range(count):
        _, payload = await read_frame(raw)
        assert codec.decode_registry_frame(payload).n == n
    await sending
    assert await (await registry.open_raw_session()).ask(protocol.Ping(n=1)) == protocol.Pong(n=1)

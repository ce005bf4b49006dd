"""Tests the HTTP/2 implementation against the h2 library, and with invalid and random frames."""

import struct
from unittest.mock import Mock

import hpack
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hyperframe import frame as frames
from hypothesis import given, settings
from hypothesis import strategies as st

from rollbook_common.grpc.framing import CallStarted, GrpcFraming, MessageReceived, RequestEnded
from rollbook_common.grpc.header_compression import DISABLE_TABLE, encode_headers
from rollbook_common.grpc.http2 import DEFAULT_WINDOW, MAX_STREAMS, PREFACE, ErrorCode, Http2Error
from rollbook_common.nacos_client.grpc_channel import GrpcChannel
from rollbook_common.nacos_client.grpc_framing import ClientFraming

HEADERS = [
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", b"/Request/request"),
    (b":authority", b"registry"),
    (b"content-type", b"application/grpc"),
]
SIZES = st.sampled_from([0, 1, 300, 16_379, 16_380, 70_000])


def frame(kind, payload=b"", flags=0, stream_id=0):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream_id) + payload


def settings_frame(code, *values):
    return frame(4, b"".join(struct.pack(">HI", code, value) for value in values))


def start_call(stream_id, flags=4):
    return frame(1, encode_headers(HEADERS), flags, stream_id)


def prefixed(message):
    return b"\0" + len(message).to_bytes(4) + message


def make_message(size, seed):
    return (bytes(range(seed % 100, 256)) * (size // 150 + 1))[:size]


def parse_frames(data):
    """Parse with hyperframe, which raises an error for a malformed frame."""
    found, rest = [], memoryview(data)
    while rest:
        parsed, length = frames.Frame.parse_frame_header(rest[:9])
        parsed.parse_body(rest[9 : 9 + length])
        found.append(parsed)
        rest = rest[9 + length :]
    return found


class EchoServer:
    def __init__(self):
        self.framing = GrpcFraming(lambda: None)
        self.headers = {}

    def receive(self, data, read_size=1 << 30):
        for start in range(0, len(data), read_size):
            for event in self.framing.receive_bytes(data[start : start + read_size]):
                if type(event) is CallStarted:
                    self.headers[event.call.stream_id] = event.headers
                elif type(event) is MessageReceived:
                    event.call.handler = event.data
                elif type(event) is RequestEnded:
                    event.call.send_response(event.call.handler or b"")
        return self.framing.take_output()


def send_what_fits(peer, unsent, pad_length=None):
    """Send as much of each stream's data as h2's view of the flow control windows allows."""
    overhead = 0 if pad_length is None else pad_length + 1
    for stream_id in list(unsent):
        while stream_id in unsent:
            room = min(peer.local_flow_control_window(stream_id), 16_384) - overhead
            if room <= 0:
                break
            part, unsent[stream_id] = unsent[stream_id][:room], unsent[stream_id][room:]
            peer.send_data(stream_id, part, end_stream=not unsent[stream_id], pad_length=pad_length)
            if not unsent[stream_id]:
                del unsent[stream_id]


@pytest.mark.slow
@given(
    sizes=st.lists(SIZES, min_size=1, max_size=6),
    windows=st.lists(st.sampled_from([500, 20_000, DEFAULT_WINDOW, 1 << 20]), min_size=1, max_size=3),
    table_size=st.sampled_from([0, 100, 4096, 65_536]),
    pad_length=st.none() | st.integers(0, 255),
    weight=st.none() | st.integers(1, 256),
    read_size=st.sampled_from([7, 100, 5000, 1 << 20]),
)
def test_an_h2_client_receives_the_response_to_every_concurrent_call(
    sizes, windows, table_size, pad_length, weight, read_size
):
    client, server = H2Connection(H2Configuration(header_encoding=None)), EchoServer()
    client.initiate_connection()
    client.update_settings({SettingCodes.HEADER_TABLE_SIZE: table_size})
    requests = {2 * n + 1: prefixed(make_message(size, n)) for n, size in enumerate(sizes)}
    headers = {stream_id: [*HEADERS, (b"grpc-timeout", b"%du" % stream_id)] for stream_id in requests}
    for stream_id in requests:
        client.send_headers(stream_id, headers[stream_id], priority_weight=weight)
    unsent, bodies, trailers = dict(requests), dict.fromkeys(requests, b""), {}
    while len(trailers) < len(requests):
        if windows:
            client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: windows.pop()})
        send_what_fits(client, unsent, pad_length)
        sent = client.data_to_send()
        assert sent, "both sides are waiting"
        for event in client.receive_data(server.receive(sent, read_size)):
            assert not isinstance(event, events.ConnectionTerminated | events.StreamReset)
            if isinstance(event, events.DataReceived):
                bodies[event.stream_id] += event.data
                client.increment_flow_control_window(event.flow_controlled_length)
                if client.streams.get(event.stream_id) and client.streams[event.stream_id].open:
                    client.increment_flow_control_window(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.TrailersReceived):
                trailers[event.stream_id] = event.headers
    assert (bodies, server.headers) == (requests, headers)
    assert trailers == {stream_id: [(b"grpc-status", b"0")] for stream_id in requests}
    assert not server.framing.streams


@pytest.mark.slow
@given(st.lists(SIZES, min_size=1, max_size=5))
def test_an_h2_server_receives_every_request_of_the_client_side(sizes):
    client = ClientFraming(lambda: None, scheme="http", authority="nacos")
    server = H2Connection(H2Configuration(client_side=False))
    server.initiate_connection()
    messages = [make_message(size, n) for n, size in enumerate(sizes)]
    calls = [client.start_call("/Request/request", message, is_unary=True) for message in messages]
    bodies, unsent, responses = {call.stream_id: b"" for call in calls}, {}, {}
    while len(responses) < len(calls):
        for event in server.receive_data(client.take_output()):
            if isinstance(event, events.DataReceived):
                bodies[event.stream_id] += event.data
                server.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.StreamEnded):
                server.send_headers(
                    event.stream_id, [(":status", "200"), ("content-type", "application/grpc")]
                )
                unsent[event.stream_id] = bodies[event.stream_id]
        send_what_fits(server, unsent)
        sent = server.data_to_send()
        assert sent, "both sides are waiting"
        responses |= {e.call: e.data for e in client.receive_bytes(sent) if type(e) is MessageReceived}
    assert [responses[call] for call in calls] == messages


@pytest.mark.parametrize("body", [b"<html><h1>Bad Gateway</h1></html>", b""])
@pytest.mark.parametrize(
    ("headers", "reason"),
    [
        ({":status": "502", "content-type": "text/html"}, "HTTP status 502"),
        ({":status": "200", "content-type": "text/html"}, "its content type is 'text/html'"),
        ({":status": "200"}, "the response is not gRPC"),
    ],
)
def test_the_client_side_reports_a_response_that_is_not_grpc(headers, reason, body):
    client = ClientFraming(lambda: None, scheme="http", authority="nacos")
    call = client.start_call("/a", b"x", is_unary=True)
    response = frame(1, encode_headers(headers.items()), 4 if body else 5, 1)
    (event,) = client.receive_bytes(response + (frame(0, body, 1, 1) if body else b""))
    assert event.call is call
    assert reason in client.release_call(call).reason
    assert not client.is_closed


def test_the_client_side_skips_an_informational_response():
    client = ClientFraming(lambda: None, scheme="http", authority="nacos")
    call = client.start_call("/a", b"x", is_unary=True)
    responses = [(":status", "103")], [(":status", "200"), ("content-type", "application/grpc+proto")]
    heads = b"".join(frame(1, encode_headers(headers), 4, 1) for headers in responses)
    assert client.receive_bytes(heads + frame(0, prefixed(b"y"), 0, 1)) == [MessageReceived(call, b"y")]
    assert not client.release_call(call).reason


def test_the_client_side_respects_the_limit_on_concurrent_streams():
    client = ClientFraming(lambda: None, scheme="http", authority="nacos")
    client.receive_bytes(frame(4, struct.pack(">HI", SettingCodes.MAX_CONCURRENT_STREAMS, 1)))
    first = client.start_call("/a", b"", is_unary=True)
    with pytest.raises(Http2Error, match="no more streams"):
        client.start_call("/a", b"", is_unary=True)
    client.release_call(first)
    assert client.start_call("/a", b"", is_unary=True).stream_id == 3


@pytest.mark.parametrize("sizes", [(0,), (0, 4096), (100, 65_536), (65_536, 0), (4096,), (65_536, 8192)])
def test_the_next_header_block_acknowledges_any_reduction_of_the_table(sizes):
    change = settings_frame(SettingCodes.HEADER_TABLE_SIZE, *sizes)
    server_output = EchoServer().receive(PREFACE + change + start_call(1, flags=5))
    client = ClientFraming(lambda: None, scheme="http", authority="nacos")
    client.receive_bytes(change)
    for _ in range(2):
        client.start_call("/a", b"", is_unary=True)
    for output in (server_output, client.take_output().removeprefix(PREFACE)):
        blocks = [each.data for each in parse_frames(output) if type(each) is frames.HeadersFrame]
        assert [block.startswith(DISABLE_TABLE) for block in blocks] == [min(sizes) < 4096, False]


def test_valid_and_unknown_settings_are_acknowledged():
    changes = settings_frame(2, 0, 1) + settings_frame(5, 16_384, 2**24 - 1) + settings_frame(99, 2**32 - 1)
    output = parse_frames(EchoServer().receive(PREFACE + changes))
    assert [set(each.flags) for each in output[2:]] == [{"ACK"}] * 3


def test_headers_can_be_padded_and_continued():
    block, server = hpack.Encoder().encode(HEADERS), EchoServer()
    first = frame(1, b"\2" + block[:3] + bytes(2), flags=8, stream_id=1)
    server.receive(PREFACE + first + frame(9, block[3:9], 0, 1) + frame(9, block[9:], 4, 1), read_size=1)
    assert server.headers == {1: HEADERS}


def test_frames_of_closed_streams_are_ignored_but_still_update_the_header_table():
    encoder, server = hpack.Encoder(), EchoServer()
    server.receive(PREFACE + frame(1, encoder.encode(HEADERS), 4, 1) + frame(3, bytes(4), 0, 1))
    late = frame(0, b"x", 0, 1) + frame(1, encoder.encode([(b"a", b"b")]), 5, 1) + frame(3, bytes(4), 0, 1)
    server.receive(late + frame(1, encoder.encode([*HEADERS, (b"a", b"b")]), 4, 3))
    assert server.headers[3] == [*HEADERS, (b"a", b"b")]


def test_a_call_beyond_the_limit_is_refused_and_the_others_continue():
    server = EchoServer()
    output = server.receive(PREFACE + b"".join(start_call(2 * n + 1) for n in range(MAX_STREAMS + 1)))
    reset = parse_frames(output)[-1]
    assert (reset.stream_id, reset.error_code) == (2 * MAX_STREAMS + 1, ErrorCode.REFUSED_STREAM)
    assert (len(server.framing.streams), server.framing.is_closed) == (MAX_STREAMS, False)


def test_a_burst_that_uses_the_whole_window_refills_all_of_it():
    server, data = EchoServer(), prefixed(bytes(100_000))[:DEFAULT_WINDOW]
    server.receive(PREFACE + start_call(1))
    burst = b"".join(frame(0, data[start : start + 16_384], 0, 1) for start in range(0, len(data), 16_384))
    assert sum(update.window_increment for update in parse_frames(server.receive(burst))) == DEFAULT_WINDOW


async def test_the_client_side_receives_a_large_response_in_two_round_trips():
    server, message = EchoServer(), make_message(900_000, 0)
    channel, sent = GrpcChannel(Mock(host="nacos", grpc_port=9848, tls=False)), bytearray()
    channel.connection_made(Mock(write=sent.extend, is_closing=lambda: False))
    pushes = []
    channel.on_push = pushes.append
    channel.send_on_stream(b"")
    channel.data_received(b"")
    server.receive(bytes(sent))
    server.framing.streams[1].send_message(message)
    sent.clear()
    channel.data_received(server.framing.take_output())
    channel.data_received(server.receive(bytes(sent)))
    assert pushes == [message]


def test_a_paused_call_cannot_exceed_its_window():
    server = EchoServer()
    server.receive(PREFACE + start_call(1))
    server.framing.streams[1].pause_receiving()
    start = frame(0, b"\0" + (1 << 20).to_bytes(4), 0, 1)
    assert server.receive(start + frame(0, bytes(16_000), 0, 1) * 4) == b""
    (goaway,) = parse_frames(server.receive(frame(0, bytes(16_000), 0, 1)))
    assert goaway.error_code == ErrorCode.FLOW_CONTROL_ERROR


VIOLATIONS = {
    "oversized frame": (frame(0, bytes(16_385), 0, 1)[:9], ErrorCode.FRAME_SIZE_ERROR),
    "data on stream 0": (frame(0, b"x"), ErrorCode.PROTOCOL_ERROR),
    "data on an idle stream": (frame(0, b"x", 0, 5), ErrorCode.PROTOCOL_ERROR),
    "data after the end": (frame(0, b"", 1, 1) + frame(0, b"x", 0, 1), ErrorCode.STREAM_CLOSED),
    "even stream": (start_call(2), ErrorCode.PROTOCOL_ERROR),
    "long padding": (frame(0, b"\5abc", 8, 1), ErrorCode.PROTOCOL_ERROR),
    "short priority": (frame(1, b"ab", 0x24, 3), ErrorCode.FRAME_SIZE_ERROR),
    "invalid headers": (frame(1, b"\x80", 4, 3), ErrorCode.COMPRESSION_ERROR),
    "interrupted headers": (start_call(3, flags=0) + frame(6, bytes(8)), ErrorCode.PROTOCOL_ERROR),
    "stray continuation": (frame(9, b"", 4, 1), ErrorCode.PROTOCOL_ERROR),
    "empty continuations": (start_call(3, flags=0) + frame(9, b"", 0, 3) * 5001, ErrorCode.ENHANCE_YOUR_CALM),
    "large continuations": (
        start_call(3, flags=0) + frame(9, bytes(9000), 0, 3) * 2,
        ErrorCode.ENHANCE_YOUR_CALM,
    ),
    "unknown frames": (frame(99) * 5001, ErrorCode.ENHANCE_YOUR_CALM),
    "push": (frame(5, bytes(4), 4, 1), ErrorCode.PROTOCOL_ERROR),
    "short ping": (frame(6, bytes(7)), ErrorCode.FRAME_SIZE_ERROR),
    "short settings": (frame(4, bytes(5)), ErrorCode.FRAME_SIZE_ERROR),
    "large initial window": (frame(4, struct.pack(">HI", 4, 1 << 31)), ErrorCode.FLOW_CONTROL_ERROR),
    "replaced large initial window": (settings_frame(4, 1 << 31, 100), ErrorCode.FLOW_CONTROL_ERROR),
    "invalid push setting": (settings_frame(2, 2), ErrorCode.PROTOCOL_ERROR),
    "small frame size setting": (settings_frame(5, 16_383), ErrorCode.PROTOCOL_ERROR),
    "large frame size setting": (settings_frame(5, 1 << 24), ErrorCode.PROTOCOL_ERROR),
    "settings in an acknowledgment": (frame(4, bytes(6), flags=1), ErrorCode.FRAME_SIZE_ERROR),
    "empty window update": (frame(8, bytes(4)), ErrorCode.PROTOCOL_ERROR),
    "window overflow": (frame(8, b"\x7f\xff\xff\xff", 0, 1), ErrorCode.FLOW_CONTROL_ERROR),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_a_violation_closes_the_connection_with_its_error_code(name):
    data, code = VIOLATIONS[name]
    server = EchoServer()
    goaway = parse_frames(server.receive(PREFACE + start_call(1) + data))[-1]
    assert (type(goaway), goaway.error_code, server.framing.is_closed) == (frames.GoAwayFrame, code, True)


def test_an_http_1_request_is_rejected_by_its_first_bytes():
    server = EchoServer()
    server.receive(b"GET")
    assert server.framing.is_closed


STREAM_IDS = st.sampled_from([0, 1, 1, 1, 2, 3, 3, 5, 2**31 + 1])
RANDOM_FRAMES = st.one_of(
    st.builds(start_call, STREAM_IDS, st.sampled_from([0, 4, 4, 5])),
    st.builds(frame, st.just(0), st.binary(max_size=8).map(prefixed), st.integers(0, 1), STREAM_IDS),
    st.builds(frame, st.sampled_from([3, 8]), st.binary(min_size=4, max_size=4), st.just(0), STREAM_IDS),
    st.builds(frame, st.just(4), st.builds(struct.Struct(">HI").pack, st.integers(0, 7), st.integers(0, 9))),
    st.builds(frame, st.integers(0, 10), st.binary(max_size=12), st.integers(0, 255), STREAM_IDS),
)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [150, pytest.param(1000, marks=pytest.mark.thorough)])
def test_random_frames_raise_nothing_and_produce_only_valid_frames(examples):
    @settings(max_examples=examples)
    @given(st.lists(RANDOM_FRAMES, max_size=8), st.integers(1, 60))
    def check(received, read_size):
        server, data = EchoServer(), b"".join(received)
        output = parse_frames(server.receive(PREFACE + start_call(1) + data, read_size))
        assert [type(each) for each in output].count(frames.GoAwayFrame) == server.framing.is_closed
        assert isinstance(output[-1], frames.GoAwayFrame) == server.framing.is_closed
        client = ClientFraming(lambda: None, scheme="http", authority="nacos")
        client.start_call("/a", b"x", is_unary=True)
        client.receive_bytes(data)
        assert parse_frames(client.take_output().removeprefix(PREFACE))

    check()

"""Tests gRPC message framing over HTTP/2 against an in-memory h2 client."""

import gzip
import struct

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import ConnectionTerminated, DataReceived, ResponseReceived, StreamReset, TrailersReceived
from h2.settings import SettingCodes
from hypothesis import given
from hypothesis import strategies as st

from rollbook_common.grpc import framing, http2
from rollbook_common.grpc.framing import (
    CallCancelled,
    CallStarted,
    CallUnblocked,
    GrpcFraming,
    MessageIncomplete,
    MessageReceived,
    RequestEnded,
)
from rollbook_common.grpc.status import GrpcStatus
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.api.nacos.grpc.compression import compress_message

HEADERS = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/Request/request"),
    (":authority", "registry"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
]


def prefixed(data, compressed=0):
    return struct.pack(">BI", compressed, len(data)) + data


class Pair:
    """A ``GrpcFraming`` server and an h2 client that are connected in memory."""

    def __init__(self):
        self.server = GrpcFraming(lambda: None)
        self.client = H2Connection(H2Configuration(header_encoding="utf-8"))
        self.client.initiate_connection()
        self.received = []
        self.body = b""
        self.exchange()

    def exchange(self):
        """Exchange data until both sides are idle, and return the server's events."""
        events = []
        while True:
            sent = self.client.data_to_send()
            events += self.server.receive_bytes(sent) if sent else []
            answered = self.server.take_output()
            for event in self.client.receive_data(answered) if answered else []:
                self.received.append(event)
                if isinstance(event, DataReceived):
                    self.body += event.data
                    self.client.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            if not sent and not answered:
                return events

    def call(self, data=b"", stream_id=1, *, end=True, headers=HEADERS):
        """Start a call, and return it together with the server's subsequent events."""
        self.client.send_headers(stream_id, headers)
        if data:
            self.client.send_data(stream_id, data)
        if end:
            self.client.end_stream(stream_id)
        started, *events = self.exchange()
        assert type(started) is CallStarted
        return started.call, events

    def found(self, kind):
        return [event for event in self.received if type(event) is kind]

    def trailers(self):
        (event,) = self.found(TrailersReceived) or self.found(ResponseReceived)
        return dict(event.headers)


@pytest.mark.parametrize(
    ("offer", "is_compressed"),
    [
        ("gzip", True),
        ("identity, deflate, gzip", True),
        ("identity", False),
        ("x-gzip", False),
        (None, False),
    ],
)
@pytest.mark.parametrize("send", ["send_response", "send_message"])
def test_a_compressed_message_is_decompressed_unless_the_call_accepts_gzip(offer, is_compressed, send):
    pair, message = Pair(), b"answer" * 20_000
    call, _ = pair.call(
        prefixed(b"question"), headers=HEADERS + [("grpc-accept-encoding", offer)] * bool(offer)
    )
    compressed = finish_steps(compress_message(message))
    assert gzip.decompress(compressed) == message
    getattr(call, send)(compressed)
    pair.exchange()
    assert pair.body == (prefixed(compressed, 1) if is_compressed else prefixed(message))
    headers = dict(pair.found(ResponseReceived)[0].headers)
    assert headers.get("grpc-encoding") == ("gzip" if is_compressed else None)


def test_a_large_response_is_not_copied():
    pair, message = Pair(), bytes(1_000_000)
    call, _ = pair.call(prefixed(b"question"))
    call.send_response(message)
    assert pair.server.count_unsent_responses() > len(message)
    parts = [*pair.server.take_output_parts(), *call.unsent]
    assert sum(len(part) for part in parts if memoryview(part).obj is not message) < 1000


def test_unary_call():
    pair = Pair()
    call, events = pair.call(prefixed(b"question"))
    assert (call.method, events) == (
        "/Request/request",
        [MessageReceived(call, b"question"), RequestEnded(call)],
    )
    call.send_message(b"answer")
    call.finish_call(GrpcStatus.OK)
    pair.exchange()
    assert pair.body == prefixed(b"answer")
    assert pair.trailers() == {"grpc-status": "0"}
    assert not pair.server.streams


@pytest.mark.slow
@given(st.lists(st.binary(max_size=40), max_size=5), st.data())
def test_messages_are_independent_of_frames(messages, data):
    pair = Pair()
    call, _ = pair.call(end=False)
    rest = b"".join(map(prefixed, messages))
    found = []
    while rest:
        size = data.draw(st.integers(1, len(rest)))
        pair.client.send_data(1, rest[:size])
        rest = rest[size:]
        found += pair.exchange()
    assert [event.data for event in found if type(event) is MessageReceived] == messages
    assert {type(event) for event in found} <= {MessageReceived, MessageIncomplete}
    assert not call.partial_message


@pytest.mark.slow
def test_messages_larger_than_the_flow_control_windows_are_delivered():
    pair = Pair()
    call, _ = pair.call(end=False)
    large = bytes(range(256)) * 10_000
    rest, found = prefixed(large), []
    while rest:
        room = min(pair.client.local_flow_control_window(1), 16_384)
        pair.client.send_data(1, rest[:room])
        rest = rest[room:]
        found += pair.exchange()
    assert [event.data for event in found if type(event) is MessageReceived] == [large]
    call.send_message(large)
    call.send_message(b"next")
    assert call.is_blocked
    assert pair.exchange() == [CallUnblocked(call)]
    assert pair.body == prefixed(large) + prefixed(b"next")


def test_client_without_a_header_table_understands_the_headers():
    pair = Pair()
    pair.client.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
    pair.exchange()
    call, _ = pair.call()
    call.send_message(b"x")
    call.finish_call(GrpcStatus.OK)
    pair.exchange()
    assert pair.trailers() == {"grpc-status": "0"}


def test_closed_connection_discards_queued_messages():
    pair = Pair()
    call, _ = pair.call()
    pair.server.paused = True
    call.send_message(b"x")
    call.finish_call(GrpcStatus.UNAVAILABLE, "gone")
    pair.server.close_connection()
    pair.server.paused = False
    assert pair.server.send_queued_messages() == []
    pair.exchange()
    assert pair.body == b""


def test_trailers_are_sent_after_queued_messages():
    pair = Pair()
    call, _ = pair.call()
    call.send_message(bytes(100_000))
    call.finish_call(GrpcStatus.OK)
    assert pair.exchange() == []
    assert (len(pair.body), pair.trailers()) == (100_005, {"grpc-status": "0"})


@pytest.mark.parametrize("size", [10, 100_000])
def test_dropping_a_partly_sent_message_resets_the_stream(size):
    pair = Pair()
    call, _ = pair.call()
    pair.server.paused = size < 65_535
    call.send_message(bytes(size))
    call.finish_call(GrpcStatus.UNAVAILABLE, "gone", drop_unsent=True)
    pair.exchange()
    assert [event.error_code for event in pair.found(StreamReset)] == [ErrorCodes.CANCEL] * (size > 65_535)
    assert not pair.server.streams


@pytest.mark.parametrize(
    ("data", "status", "text"),
    [
        (prefixed(b"x", compressed=1), "12", "identity"),
        (b"\0\xff\xff\xff\xff", "8", "exceeds the limit of 10485760"),
    ],
)
def test_invalid_call_receives_a_trailers_only_response(data, status, text):
    pair = Pair()
    pair.client.send_headers(1, HEADERS)
    pair.client.send_data(1, data)
    assert type(pair.exchange()[-1]) is CallCancelled
    trailers = pair.trailers()
    assert (trailers[":status"], trailers["grpc-status"]) == ("200", status)
    assert text in trailers["grpc-message"]
    assert trailers.get("grpc-accept-encoding") == ("identity" if status == "12" else None)
    assert not pair.server.streams


@pytest.mark.parametrize(
    ("method", "more_headers"), [("GET", []), ("HEAD", []), ("POST", [("content-type", "text/html")])]
)
def test_request_that_is_not_grpc_receives_status_415(method, more_headers):
    pair = Pair()
    headers = [(":method", method), *HEADERS[1:4], *more_headers]
    pair.client.send_headers(1, headers, end_stream=method != "POST")
    assert [type(event) for event in pair.exchange()] == [CallCancelled]
    assert [event.headers for event in pair.found(ResponseReceived)] == [[(":status", "415")]]
    assert "must be application/grpc" in pair.trailers()["grpc-message"]
    assert not pair.server.streams
    assert not pair.server.is_closed


def test_error_message_is_percent_encoded():
    pair = Pair()
    call, _ = pair.call()
    call.finish_call(GrpcStatus.UNAVAILABLE, "100 % é\n")
    pair.exchange()
    assert pair.trailers()["grpc-message"] == "100 %25 %C3%A9%0A"


def test_call_can_be_started_and_canceled_in_one_read():
    pair = Pair()
    pair.client.send_headers(1, HEADERS)
    pair.client.send_data(1, prefixed(b"x", compressed=1))
    pair.client.reset_stream(1)
    pair.client.send_headers(3, HEADERS)
    pair.client.send_data(3, prefixed(b"x"))
    pair.client.reset_stream(3)
    events = pair.exchange()
    assert [type(event) for event in events] == [
        CallStarted,
        CallCancelled,
        CallStarted,
        MessageReceived,
        CallCancelled,
    ]
    events[-1].call.send_message(b"too late")
    assert not pair.server.is_closed


def test_calls_continue_after_client_goaway():
    pair = Pair()
    call, _ = pair.call(end=False)
    goaway = struct.pack(">BHBBIII", 0, 8, 7, 0, 0, 0, 0)
    pair.server.receive_bytes(goaway)
    assert pair.server.is_leaving
    call.send_message(b"last")
    call.finish_call(GrpcStatus.OK)
    pair.exchange()
    assert pair.body == prefixed(b"last")


def test_server_sends_only_standard_http2_settings():
    """The Nacos module for nginx closes the connection if it receives an unknown setting."""
    output = GrpcFraming(lambda: None).take_output()
    settings = output[9 : 9 + int.from_bytes(output[:3])]
    numbers = dict(struct.iter_unpack(">HI", settings))
    assert numbers.keys() <= set(range(1, 7))
    assert numbers[SettingCodes.MAX_CONCURRENT_STREAMS] == http2.MAX_STREAMS


# --- resource limits ---------------------------------------------------------------------------------------


def frame(kind, payload=b"", flags=0, stream_id=0):
    return struct.pack(">BHBBI", 0, len(payload), kind, flags, stream_id) + payload


@pytest.mark.parametrize(
    "flood",
    [
        frame(6, bytes(8)),
        frame(4),
        frame(0, stream_id=1),
        frame(8, struct.pack(">I", 1)),
        frame(2, bytes(5), stream_id=1),
    ],
    ids=["ping", "settings", "empty data", "window update", "priority"],
)
def test_control_frame_flood_closes_the_connection(flood):
    pair = Pair()
    pair.call(end=False)
    pair.server.receive_bytes(flood * http2.MAX_CONTROL_FRAMES)
    assert pair.server.is_closed
    assert pair.server.receive_bytes(flood) == []


@pytest.mark.slow
def test_control_frames_between_messages_are_not_treated_as_a_flood():
    pair = Pair()
    pair.call(end=False)
    message = frame(0, prefixed(b"x"), stream_id=1)
    for _ in range(5):
        pair.server.receive_bytes(frame(6, bytes(8)) * (http2.MAX_CONTROL_FRAMES // 2) + message)
    assert not pair.server.is_closed


@pytest.mark.slow
def test_cancelled_calls_are_limited():
    pair = Pair()
    for number in range(framing.MAX_CANCELLED_CALLS + 1):
        assert not pair.server.is_closed
        pair.client.send_headers(2 * number + 1, HEADERS)
        pair.client.reset_stream(2 * number + 1)
        pair.server.receive_bytes(pair.client.data_to_send())
    pair.exchange()
    assert pair.server.is_closed
    (event,) = pair.found(ConnectionTerminated)
    assert event.error_code is ErrorCodes.ENHANCE_YOUR_CALM


@pytest.mark.slow
def test_finished_calls_do_not_leak_state():
    pair = Pair()
    for number in range(200):
        call, _ = pair.call(prefixed(b"x"), 2 * number + 1)
        call.finish_call(GrpcStatus.OK)
        pair.exchange()
    assert not pair.server.streams
    assert not pair.server._blocked


def test_oversized_headers_close_the_connection():
    pair = Pair()
    pair.client.send_headers(1, [*HEADERS, ("x", "y" * http2.MAX_HEADER_BYTES)])
    pair.server.receive_bytes(pair.client.data_to_send())
    assert pair.server.is_closed


@given(st.binary(max_size=200))
def test_arbitrary_bytes_do_not_raise(data):
    server = GrpcFraming(lambda: None)
    for preface in (b"", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4)):
        server.receive_bytes(preface + data)
        server.take_output()


@pytest.mark.slow
def test_windows_stay_open_for_many_small_messages():
    pair = Pair()
    for stream_id in range(1, 41, 2):
        call, _ = pair.call(stream_id=stream_id, end=False)
        for _ in range(300):
            pair.client.send_data(stream_id, prefixed(bytes(300)))
            (event,) = pair.exchange()
            assert event == MessageReceived(call, bytes(300))
            call.send_message(bytes(300))
            assert not call.is_blocked
        pair.client.end_stream(stream_id)
        pair.exchange()
        call.finish_call(GrpcStatus.OK)
        pair.exchange()
    assert len(pair.body) == 20 * 300 * 305

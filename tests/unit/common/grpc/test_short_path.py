"""The short path for unary calls must be indistinguishable from the general path."""

import struct
import tracemalloc
from unittest.mock import Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rollbook_common.grpc import http2
from rollbook_common.grpc.framing import CallStarted, GrpcFraming, MessageReceived, RequestEnded
from rollbook_common.grpc.header_compression import DISABLE_TABLE, encode_headers
from rollbook_common.grpc.status import GrpcStatus

BLOCK = encode_headers([(b":method", b"POST"), (b":path", b"/a"), (b"content-type", b"application/grpc")])
ENABLE_TABLE, ADD_TO_TABLE, FROM_TABLE = b"\x3f\x61", b"\x44\x02/b", b"\xbe"


def frame(kind, flags, stream_id, payload):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream_id) + payload


def request(stream_id=5, block=BLOCK, message=b"hello", has_priority=False, ends_separately=False):
    headers = frame(1, 36, stream_id, bytes(5) + block) if has_priority else frame(1, 4, stream_id, block)
    body = frame(0, not ends_separately, stream_id, struct.pack(">BI", 0, len(message)) + message)
    return headers + body + frame(0, 1, stream_id, b"") * ends_separately


every_shape = pytest.mark.parametrize(
    "data", [request(), request(has_priority=True, ends_separately=True)], ids=["Go", "Java"]
)


def flip_bits(data, bits):
    changed = bytearray(data)
    for bit in bits:
        changed[bit // 8 % len(data)] ^= 1 << bit % 8
    return bytes(changed)


def receives(data):
    return lambda framing: framing.receive_bytes(data)


def has(**attributes):
    return lambda framing: vars(framing).update(attributes)


SITUATIONS = {
    "ordinary": has(),
    "closed": GrpcFraming.close_connection,
    "paused": has(paused=True),
    "partial frame": receives(b"\0"),
    "partial headers": receives(frame(1, 0, 3, BLOCK)),
    "table in use": receives(request(3, ENABLE_TABLE + BLOCK + ADD_TO_TABLE)),
    "client without a table": receives(frame(4, 0, 0, struct.pack(">HI", 1, 0))),
    "small stream window": receives(frame(4, 0, 0, struct.pack(">HI", 4, 55))),
    "small connection window": has(_send_window=55),
    "canceled call": receives(frame(3, 0, 1, bytes(4))),
    "almost a flood": has(_control_frames=http2.MAX_CONTROL_FRAMES - 2),
    "flood": has(_control_frames=http2.MAX_CONTROL_FRAMES - 1),
    "window update due": has(_unacknowledged_bytes=http2._MAX_UNACKNOWLEDGED_BYTES - 10),
    "too many streams": lambda framing: framing.streams.update(
        dict.fromkeys(range(1 - http2.MAX_STREAMS, 0))
    ),
}


def make_pair(*situations):
    short, general = (GrpcFraming(lambda: None, header_table=False) for _ in range(2))
    for framing in short, general:
        framing.receive_bytes(http2.PREFACE + frame(4, 0, 0, b"") + frame(1, 4, 1, DISABLE_TABLE + BLOCK))
        for name in situations:
            SITUATIONS[name](framing)
    return short, general


def get_state(framing):
    return vars(framing) | {
        "streams": {
            n: c and (c.method, c.peer_ended, c.send_credit, c.unsent) for n, c in framing.streams.items()
        },
        "_blocked": list(framing._blocked),
        "_decoder": (framing._decoder.capacity, framing._decoder._table),
        "_on_output": None,
    }


def compare_paths(short, general, data, response=b""):
    """Assert that both paths have the same effect, and return whether the short path accepted the data."""
    whole = short.receive_whole_call(data)
    if whole is None:
        assert get_state(short) == get_state(general)
        events = short.receive_bytes(data)
    else:
        call, headers, message = whole
        events = [CallStarted(call, headers), MessageReceived(call, message), RequestEnded(call)]
    with patch.object(http2, "decode_without_table", lambda *_: None):
        expected_events = general.receive_bytes(data)
    assert get_state(short) == get_state(general)
    for event, expected in zip(events, expected_events, strict=True):
        assert (type(event), event.call.stream_id) == (type(expected), expected.call.stream_id)
        if isinstance(event, CallStarted):
            assert event.headers == expected.headers
        elif isinstance(event, MessageReceived):
            assert event.data == expected.data
            event.call.send_response(response)
            expected.call.send_message(response)
            expected.call.finish_call(GrpcStatus.OK)
            assert event.call.is_finished == expected.call.is_finished
    assert get_state(short) == get_state(general)
    return whole is not None


@every_shape
def test_ordinary_call_takes_the_short_path_in_both_directions(data):
    short, _ = make_pair()
    short._write_frame = Mock()
    call, _, message = short.receive_whole_call(data)
    call.send_response(message)
    assert b"hello" in short.take_output()
    short._write_frame.assert_not_called()


@pytest.mark.parametrize(("suffix", "is_short"), [(b"", True), (ADD_TO_TABLE, False), (FROM_TABLE, False)])
def test_client_with_a_table_takes_the_short_path_only_if_the_call_does_not_use_it(suffix, is_short):
    assert compare_paths(*make_pair("table in use"), request(block=BLOCK + suffix)) == is_short


@pytest.mark.parametrize("situation", SITUATIONS)
@every_shape
def test_paths_agree_at_every_limit(situation, data):
    for size in 0, 50, 51, 16_379, 16_380:
        compare_paths(*make_pair(situation), data, bytes(size))


@every_shape
def test_paths_agree_if_any_bit_is_flipped(data):
    accepted = {compare_paths(*make_pair(), flip_bits(data, [bit])) for bit in range(8 * len(data))}
    assert accepted == {False, True}


@settings(max_examples=150, deadline=None)
@given(st.lists(st.sampled_from(list(SITUATIONS)), max_size=2), st.data())
def test_paths_agree_on_any_sequence_of_reads(situations, source):
    def usually(value, *others):
        return source.draw(st.sampled_from([value] * 5 * len(others) + list(others)))

    short, general = make_pair(*situations)
    for stream_id in 5, 7, 9:
        data = request(
            usually(stream_id, 0, 1, 5, 10, 2**31 + 11),
            usually(BLOCK, b"", ENABLE_TABLE + BLOCK) + usually(b"", ADD_TO_TABLE, FROM_TABLE, b"\x83" * 20),
            usually(b"hello", b"", frame(0, 1, stream_id, b""), bytes(16_300), bytes(16_380)),
            source.draw(st.booleans()),
            source.draw(st.booleans()),
        )
        bits = source.draw(st.lists(st.integers(0, 500), min_size=1, max_size=3))
        data = usually(data, flip_bits(data, bits), data[: bits[0] // 8], data + b"\0", data + request(11))
        compare_paths(short, general, data, bytes(usually(50, 0, 51, 16_379, 16_380, 70_000)))


@pytest.mark.parametrize(
    ("blocks", "headers", "size"),
    [
        (1000, 1, 15_000),
        *(pytest.param(*case, marks=pytest.mark.thorough) for case in [(9000, 15, 10), (2100, 80, 0)]),
    ],
)
def test_header_cache_is_bounded_in_bytes(blocks, headers, size):
    framing, _ = make_pair()
    padding = encode_headers([(b":path", bytes(size))] * headers)
    tracemalloc.start()
    try:
        for number in range(blocks):
            framing.receive_whole_call(request(block=padding + b"\x01\x04" + number.to_bytes(4)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8 * 1024 * 1024

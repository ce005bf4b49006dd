"""The session protocol's messages and their encodings."""

import contextlib
import json
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import an_entry

from rollbook import protocol
from rollbook.errors import Problem


@pytest.fixture(params=protocol.SUBPROTOCOLS)
def codec(request):
    return protocol.FrameCodec(request.param)


def test_unknown_subprotocol_is_rejected():
    with pytest.raises(ValueError, match=r"must be one of rollbook\.v1\.msgpack, rollbook\.v1\.json"):
        protocol.FrameCodec("rollbook.v2.json")


def test_frame_is_decoded_as_it_was_encoded(codec):
    for frame in (
        protocol.Register(id=7, entries=[an_entry(metadata={"a": "ä"}, owner="u", ready=False)]),
        protocol.Beat(term=3, down=[an_entry().ref]),
        protocol.Barrier(id=1, services=[("n", "g", "s")], timeout=0.5),
        protocol.Fence(id=1, pods=[protocol.GonePod(uid="u", ips=["10.0.0.1"])]),
    ):
        assert codec.decode_client_frame(codec.encode_frame(frame)) == frame


def test_both_encodings_carry_the_same_maps():
    frame = protocol.Subscribe(id=1, service="orders")
    encoded = [protocol.FrameCodec(s).encode_frame(frame) for s in protocol.SUBPROTOCOLS]
    assert (
        msgspec.msgpack.decode(encoded[0])
        == json.loads(encoded[1])
        == {
            "type": "subscribe",
            "id": 1,
            "service": "orders",
        }
    )


def test_type_of_each_frame_is_its_lower_case_name():
    for union in (protocol.ClientFrame, protocol.RegistryFrame):
        for type_ in get_args(union):
            assert msgspec.inspect.type_info(type_).tag == type_.__name__.lower()


@pytest.mark.parametrize(
    ("text", "field"),
    [
        ('{"type":"ping","m":1}', "m"),
        ('{"type":"ping","n":"1"}', "n"),
        ('{"type":"nonsense"}', "type"),
        ('{"n":1}', "type"),
        (
            '{"type":"register","id":1,"entries":[{"service":"a","ip":"10.0.0.1","port":"x"}]}',
            "entries[0].port",
        ),
        ('{"type":"register","id":1,"entries":[{"service":"a","port":1}]}', "entries[0].ip"),
        ('{"type":"register","id":1,"entries":[{"service":"a","ip":"b","port":1,"x":1}]}', "entries[0].x"),
        ('{"type":"attach","lease":"a","kind":"king"}', "kind"),
    ],
)
def test_error_for_an_invalid_frame_names_the_field(codec, text, field):
    data = msgspec.msgpack.encode(json.loads(text)) if codec.is_binary else text
    with pytest.raises(Problem) as refused:
        codec.decode_client_frame(data)
    assert refused.value.code == "bad_frame"
    assert refused.value.field == field


@pytest.mark.parametrize(
    "data", [b"", b"\xff", b"{", b"[]", b"1", b'"\xff"', b"\x81" * 50_000, b"[" * 50_000]
)
def test_undecodable_frame_is_rejected(codec, data):
    for read in (codec.decode_client_frame, codec.decode_registry_frame):
        with pytest.raises(Problem) as refused:
            read(data)
        assert refused.value.code == "bad_frame"


def test_deep_nesting_is_rejected(codec):
    data = b'{"x":' * 5000 + b"1" + b"}" * 5000
    if codec.is_binary:
        data = b"\x82\xa1x" + b"\x91" * 5000
    with pytest.raises(Problem) as refused:
        codec.decode_client_frame(data)
    assert refused.value.code == "bad_frame"


def test_text_is_rejected_by_a_binary_subprotocol():
    with pytest.raises(Problem, match="must be a binary MessagePack frame"):
        protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL).decode_client_frame('{"type":"ping"}')


@given(data=st.binary(max_size=60))
def test_arbitrary_bytes_raise_no_exception_other_than_problem(data):
    for subprotocol in protocol.SUBPROTOCOLS:
        codec = protocol.FrameCodec(subprotocol)
        for read in (codec.decode_client_frame, codec.decode_registry_frame):
            with contextlib.suppress(Problem):
                read(data)


def test_older_client_understands_a_newer_registry(codec):
    newer = {
        "type": "snapshot", "service": "s", "revision": "r", "digest": "d", "settled": True, "colour": "red",
        "instances": [{"key": "k", "ip": "10.0.0.1", "port": 1, "mood": "good"}],
    }  # fmt: skip
    data = msgspec.msgpack.encode(newer) if codec.is_binary else json.dumps(newer)
    assert codec.decode_registry_frame(data).instances[0].key == "k"

"""Tests the protobuf envelope of Nacos gRPC messages."""

import contextlib
import gc
import runpy
import weakref
from pathlib import Path

import pytest
from google.protobuf import descriptor_pb2
from hypothesis import given
from hypothesis import strategies as st

from rollbook_common.nacos import payload, proto
from rollbook_common.nacos.payload import InvalidPayload, Payload

PROTO = Path(payload.__file__).with_name("nacos.proto")


def encode_envelope(kind=b"", body=b"", extra=b""):
    """Encode an envelope in the protobuf wire format, independently of the code under test."""

    def field(number, value):
        length = len(value)
        size = bytes([length]) if length < 128 else bytes([length & 127 | 128, length >> 7])
        return bytes([number << 3 | 2]) + size + value

    return field(2, (field(3, kind) if kind else b"") + extra) + field(3, field(2, body))


def test_decode_payload_parses_the_protobuf_wire_format():
    header = b"\x3a\x0a\x0a\x03app\x12\x03foo"  # headers: {"app": "foo"}
    address = b"\x42\x0810.0.0.1"
    read = payload.decode_payload(encode_envelope(b"InstanceRequest", b'{"a":1}', header + address))
    assert read == Payload("InstanceRequest", b'{"a":1}', {"app": "foo"}, "10.0.0.1")


def test_encode_payload_produces_the_protobuf_wire_format():
    # The body omits type_url (field 1), because Nacos clients do not expect it.
    assert payload.encode_payload(Payload("ErrorResponse", b"{}")) == encode_envelope(b"ErrorResponse", b"{}")


def _render_proto(file):
    """Render a file descriptor as lines of ``.proto`` source."""
    kinds = {descriptor_pb2.FieldDescriptorProto.TYPE_STRING: "string"}
    lines = [f'import "{name}";' for name in file.dependency]
    for message in file.message_type:
        maps = {f".{message.name}.{n.name}": n for n in message.nested_type if n.options.map_entry}
        lines.append(f"message {message.name} {{")
        for field in message.field:
            entry = maps.get(field.type_name)
            if entry is None:
                kind = kinds.get(field.type) or field.type_name.removeprefix(".")
            else:
                key, value = (kinds[f.type] for f in entry.field)
                kind = f"map<{key}, {value}>"
            repeated = field.label == field.LABEL_REPEATED and entry is None
            lines.append(f"{'repeated ' if repeated else ''}{kind} {field.name} = {field.number};")
        lines.append("}")
    return lines


def test_proto_file_matches_the_descriptors():
    described = proto.describe_proto_file()
    text = PROTO.read_text().partition("service ")[0]
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("//")]
    assert lines == [f'syntax = "{described.syntax}";', *_render_proto(described)]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"GET / HTTP/1.1", "not a valid protobuf Payload"),
        (b"\xff" * 50, "not a valid protobuf Payload"),
        (encode_envelope(b"\xff\xfe", b"{}"), "not a valid protobuf Payload"),
        (b"", "metadata.type is required"),
        (encode_envelope(b"", b"{}"), "metadata.type is required"),
    ],
)
def test_invalid_payload_is_rejected_with_a_reason(data, message):
    with pytest.raises(InvalidPayload, match=message):
        payload.decode_payload(data)


@given(st.binary(max_size=200))
def test_random_bytes_raise_only_invalid_payload(data):
    with contextlib.suppress(InvalidPayload):
        payload.decode_payload(data)


@pytest.mark.parametrize("size", [65_537, 2**21 - 5, 2**21 - 1, 2**21])
def test_a_large_body_is_encoded_exactly_as_the_library_would_encode_it(size, monkeypatch):
    message = Payload("NotifySubscriberRequest", b"x" * size, {"a": "b"}, "10.0.0.1")
    by_hand = payload.encode_payload(message)
    monkeypatch.setattr("rollbook_common.nacos.payload.MAX_ENVELOPE_BYTES", size)
    assert by_hand == payload.encode_payload(message)


def test_classes_of_nested_messages_survive_garbage_collection():
    """Building them again would take ten times as long as decoding a request."""
    # Run the module again, because the garbage collector may have frozen the classes of the imported one.
    module = runpy.run_path(proto.__file__)
    classes = [weakref.ref(type(getattr(module["PayloadMessage"](), name))) for name in ("metadata", "body")]
    gc.collect()
    assert all(reference() is not None for reference in classes)

"""Encoding and decoding of the protobuf envelope around every Nacos gRPC message (see ``nacos.proto``)."""

from collections.abc import Mapping
from typing import Final

import msgspec

from rollbook_common.grpc.varints import encode_varint
lazy from rollbook_common.nacos import proto

PROTO_MODULE: Final = "rollbook_common.nacos.proto"
"""The name of the module that loads protobuf.

Protobuf uses 2 MiB of memory, so a server imports that module in a thread when the first client connects.
"""

MAX_ENVELOPE_BYTES: Final = 64 * 1024
"""Size limit for everything but the body. Without it, a message full of headers takes seconds to decode."""

_BODY_TAG: Final = b"\x1a"  # Payload.body is field 3, with a length prefix.
_VALUE_TAG: Final = b"\x12"  # Any.value is field 2, with a length prefix.


class InvalidPayload(ValueError):  # noqa: N818  # named after the input that it rejects
    pass


class Payload(msgspec.Struct, frozen=True):
    """A decoded envelope.

    Attributes:
        type: The Java class name of the message, such as ``InstanceRequest``.
        body: The message, encoded as JSON.
        client_ip: The address that the client reports for itself. It can be empty.
    """

    type: str
    body: bytes
    headers: Mapping[str, str] = {}
    client_ip: str = ""


def decode_payload(data: bytes) -> Payload:
    try:
        if len(data) > MAX_ENVELOPE_BYTES and (
            len(data) - len(proto.PayloadBodyMessage.FromString(data).body.value) > MAX_ENVELOPE_BYTES
        ):
            raise InvalidPayload(
                f"metadata must be at most {MAX_ENVELOPE_BYTES} bytes, including the headers"
            )
        message = proto.PayloadMessage.FromString(data)
    except proto.DecodeError:
        raise InvalidPayload("the message is not a valid protobuf Payload") from None
    # Read each field only once, because protobuf creates a new Python object for every access.
    metadata = message.metadata
    type_name, header_map = metadata.type, metadata.headers
    if not type_name:
        raise InvalidPayload("metadata.type is required and must be the class name of a request")
    headers = {name: header_map[name] for name in header_map}  # faster than dict()
    return Payload(type_name, message.body.value, headers, metadata.clientIp)


def encode_payload(payload: Payload) -> bytes:
    return append_body(encode_metadata(payload.type, payload.headers, payload.client_ip), payload.body)


def encode_metadata(type_name: str, headers: Mapping[str, str] | None = None, client_ip: str = "") -> bytes:
    message = proto.PayloadMessage()
    message.metadata.type = type_name
    message.metadata.clientIp = client_ip
    if headers:
        message.metadata.headers.update(headers)
    data: bytes = message.SerializeToString()
    return data


def append_body(metadata: bytes, body: bytes) -> bytes:
    """Append the body to an encoded envelope. The protobuf library would copy the body three times."""
    value = _VALUE_TAG + encode_varint(len(body))
    return b"".join((metadata, _BODY_TAG, encode_varint(len(value) + len(body)), value, body))

"""Encodes and decodes the protobuf envelope of all Nacos gRPC messages (``nacos.proto``)."""

from __future__ import annotations

import functools
import importlib
from collections.abc import Mapping
from typing import Any, Final

import msgspec

PROTO_MODULE: Final = "rollbook_registry.api.nacos.grpc.proto"
"""Loaded on demand: protobuf takes 2 MiB."""


class InvalidPayload(ValueError):  # noqa: N818  # it describes the input
    pass


class Payload(msgspec.Struct, frozen=True):
    """A message.

    Attributes:
        type: its class in Java, such as ``InstanceRequest``.
        body: JSON.
        client_ip: as the client says; Go's says none.
    """

    type: str
    body: bytes
    headers: Mapping[str, str] = {}
    client_ip: str = ""


@functools.cache
def _load_proto() -> Any:
    return importlib.import_module(PROTO_MODULE)


def decode_payload(data: bytes) -> Payload:
    proto = _load_proto()
    try:
        message = proto.PayloadMessage.FromString(data)
    except proto.DecodeError:
        raise InvalidPayload("this is not a Payload message") from None
    if not message.metadata.type:
        raise InvalidPayload("metadata.type is empty; accepted: the name of a request's class")
    metadata = message.metadata
    headers = dict(metadata.headers) if metadata.headers else {}
    return Payload(metadata.type, message.body.value, headers, metadata.clientIp)


def encode_payload(payload: Payload) -> bytes:
    message = _load_proto().PayloadMessage()
    message.metadata.type = payload.type
    message.metadata.clientIp = payload.client_ip
    if payload.headers:
        message.metadata.headers.update(payload.headers)
    message.body.value = payload.body
    data: bytes = message.SerializeToString()
    return data

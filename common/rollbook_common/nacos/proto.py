"""Protobuf classes for the messages in ``nacos.proto``.

The classes are built at run time because a generated module has two drawbacks. It works only with protobuf
versions close to the one that generated it. It also registers its messages in the process-wide descriptor
pool, where they would conflict with those of ``nacos-sdk-python``.
"""

from typing import Any, Final

from google.protobuf import any_pb2, descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

__all__ = ["DecodeError", "PayloadBodyMessage", "PayloadMessage", "describe_proto_file"]

PROTO_FILE: Final = "nacos.proto"


def describe_proto_file() -> descriptor_pb2.FileDescriptorProto:
    field = descriptor_pb2.FieldDescriptorProto
    string = {"type": field.TYPE_STRING, "label": field.LABEL_OPTIONAL}
    message = {"type": field.TYPE_MESSAGE, "label": field.LABEL_OPTIONAL}
    file = descriptor_pb2.FileDescriptorProto(
        name=PROTO_FILE, syntax="proto3", dependency=[any_pb2.DESCRIPTOR.name]
    )
    metadata = file.message_type.add(name="Metadata")
    metadata.field.add(name="type", number=3, **string)
    metadata.field.add(
        name="headers",
        number=7,
        type=field.TYPE_MESSAGE,
        label=field.LABEL_REPEATED,
        type_name=".Metadata.HeadersEntry",
    )
    metadata.field.add(name="clientIp", number=8, **string)
    # Protobuf represents a map as a repeated nested message named <Field>Entry.
    entry = metadata.nested_type.add(name="HeadersEntry")
    entry.options.map_entry = True
    entry.field.add(name="key", number=1, **string)
    entry.field.add(name="value", number=2, **string)
    payload = file.message_type.add(name="Payload")
    payload.field.add(name="metadata", number=2, type_name=".Metadata", **message)
    payload.field.add(name="body", number=3, type_name=".google.protobuf.Any", **message)
    return file


def _describe_body_only() -> descriptor_pb2.FileDescriptorProto:
    file = describe_proto_file()
    del file.message_type[-1].field[0]
    return file


def _create_payload_class(file: descriptor_pb2.FileDescriptorProto) -> Any:
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(any_pb2.DESCRIPTOR.serialized_pb)
    pool.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Payload"))


PayloadMessage: Final = _create_payload_class(describe_proto_file())

PayloadBodyMessage: Final = _create_payload_class(_describe_body_only())
"""A ``Payload`` without its ``metadata`` field, which the parser therefore skips instead of decoding it."""

_FIELD_CLASSES: Final = (type(PayloadMessage().metadata), type(PayloadMessage().body))
"""Keeps these classes alive. Otherwise, protobuf would build them again after each garbage collection."""

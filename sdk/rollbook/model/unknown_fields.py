"""Forward-compatible decoding of stored and replicated data.

After a downgrade or during a rolling update, a process may read data that a newer version wrote with
additional fields. The decoder tries strict decoding first. If that fails, it strips the unknown fields and
tries again.
"""

import functools
from typing import Any, Final, Literal, Union

import msgspec
from msgspec import inspect

_CODECS: Final = {"msgpack": msgspec.msgpack, "json": msgspec.json}


class TolerantDecoder[T]:
    """A decoder that ignores unknown fields and extra tuple items at any depth.

    Data that has no unknown fields is decoded as fast as with a plain decoder.
    """

    __slots__ = ("_codec", "_decode_strictly", "_type")

    def __init__(self, type_: type[T], codec: Literal["msgpack", "json"] = "msgpack") -> None:
        self._type: Any = type_
        self._codec: Any = _CODECS[codec]
        self._decode_strictly = self._codec.Decoder(type_).decode

    def decode(self, data: bytes | memoryview) -> T:
        """Decode a value.

        Raises:
            msgspec.DecodeError: the data is corrupt, or a known field has an invalid value.
        """
        try:
            return self._decode_strictly(data)  # type: ignore[no-any-return]
        except msgspec.ValidationError:
            known = self._codec.decode(data, type=_make_tolerant_type(self._type, self._codec))
            return self._decode_strictly(self._codec.encode(known))  # type: ignore[no-any-return]


@functools.cache
def _make_tolerant_type(type_: Any, codec: Any) -> Any:
    """Derive a type with the same fields that ignores unknown fields and leaves leaf values encoded."""
    return _convert_type_info(inspect.type_info(type_), codec)


def _convert_type_info(info: inspect.Type, codec: Any) -> Any:
    outline: Any = msgspec.Raw
    match info:
        case inspect.Metadata(type=inner):
            outline = _convert_type_info(inner, codec)
        case inspect.StructType() | inspect.NamedTupleType():
            outline = _convert_fields(info, codec)
        case inspect.TupleType(item_types=types):
            items = [(f"item{n}", _convert_type_info(type_, codec)) for n, type_ in enumerate(types)]
            outline = msgspec.defstruct("Items", items, array_like=True)
        case inspect.ListType(item_type=inner) | inspect.VarTupleType(item_type=inner):
            if (item := _convert_type_info(inner, codec)) is not msgspec.Raw:
                outline = list[item]  # type: ignore[valid-type]  # the type is built at run time
        case inspect.DictType(value_type=inner):
            if (value := _convert_type_info(inner, codec)) is not msgspec.Raw:
                outline = dict[Any, value]  # type: ignore[valid-type]  # the type is built at run time
        case inspect.UnionType(types=types):
            all_ = [
                None if isinstance(type_, inspect.NoneType) else _convert_type_info(type_, codec)
                for type_ in types
            ]
            if msgspec.Raw not in all_:
                outline = Union[tuple(all_)]  # noqa: UP007  # the members are only known at run time
    return outline


def _convert_fields(info: inspect.StructType | inspect.NamedTupleType, codec: Any) -> Any:
    array = isinstance(info, inspect.NamedTupleType) or info.array_like
    fields: list[Any] = []
    for field in info.fields:
        type_ = _convert_type_info(field.type, codec)
        if field.required:
            fields.append((field.encode_name, type_))
        elif not array:
            fields.append((field.encode_name, type_, msgspec.UNSET))
        else:
            # An array cannot represent an unset item, so fill in the field's default.
            factory = field.default_factory
            default = field.default if factory is msgspec.NODEFAULT else factory()
            fields.append((field.encode_name, type_, msgspec.Raw(codec.encode(default))))
    tagged: dict[str, Any] = (
        {} if isinstance(info, inspect.NamedTupleType) else {"tag_field": info.tag_field, "tag": info.tag}
    )
    return msgspec.defstruct(info.cls.__name__, fields, array_like=array, kw_only=not array, **tagged)

"""Protobuf's variable-length integers, for the code that handles messages without the protobuf runtime."""

from typing import Final

_CONTINUATION_BIT: Final = 0x80
_MAX_BYTES: Final = 10


def encode_varint(value: int) -> bytes:
    if value < _CONTINUATION_BIT:
        return value.to_bytes()
    return (value & 0x7F | _CONTINUATION_BIT).to_bytes() + encode_varint(value >> 7)


def read_varint(data: bytes, start: int) -> tuple[int, int]:
    """Return the value at ``start`` and the position after it."""
    value = 0
    for index, byte in enumerate(data[start : start + _MAX_BYTES]):
        value |= (byte & 0x7F) << 7 * index
        if byte < _CONTINUATION_BIT:
            return value, start + index + 1
    raise ValueError("a number is truncated or too long")

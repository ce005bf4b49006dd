"""Rejects session frames that contain too many values, before any of them is decoded.

Both encodings have the limits that :mod:`rollbook_registry.api.json_size` explains.
"""

from typing import Final

import msgspec

from rollbook.errors import Problem
from rollbook.model.limits import METADATA_LIMIT
from rollbook_common.program.pausable_computations import BYTES_PER_STEP, Steps
from rollbook_registry.api.json_size import MAX_JSON_CONTAINERS, MAX_OBJECT_FIELDS, check_json_size

MAX_UNCHECKED_FRAME_BYTES: Final = 256 * 1024
"""Frames up to this size are decoded within a few milliseconds, whatever they contain."""

MAX_FRAME_VALUES: Final = 500_000
"""Limit on list items and fields. It allows for 10,000 instances with 30 metadata pairs each."""


# The MessagePack formats, by their first byte. See https://github.com/msgpack/msgpack/blob/master/spec.md.
_FIXED_SIZES: Final = {
    **dict.fromkeys([*range(0x80), *range(0xC0, 0xC4), *range(0xE0, 0x100)], 1),
    **{0xA0 + length: 1 + length for length in range(32)},
    **dict(zip(range(0xCA, 0xD9), (5, 9, 2, 3, 5, 9, 2, 3, 5, 9, 3, 4, 6, 10, 18), strict=True)),
}
_LENGTH_BYTES: Final = {
    **dict.fromkeys((0xC4, 0xC7, 0xD9), 1),
    **dict.fromkeys((0xC5, 0xC8, 0xDA, 0xDC, 0xDE), 2),
    **dict.fromkeys((0xC6, 0xC9, 0xDB, 0xDD, 0xDF), 4),
}
_MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_CONTAINERS: Final = _MAPS | {*range(0x90, 0xA0), 0xDC, 0xDD}
_EXTENSIONS: Final = frozenset((0xC7, 0xC8, 0xC9))


class _FrameId(msgspec.Struct):
    id: int = 0


def check_frame_size(data: bytes | str, *, is_binary: bool) -> Steps[None]:
    """Raise ``too_large`` if a frame exceeds a limit. An invalid frame is left for the decoder to reject."""
    encoded = data.encode() if isinstance(data, str) else data
    if is_binary:
        yield from _check_msgpack_size(encoded)
        return
    try:
        yield from check_json_size(encoded, MAX_FRAME_VALUES)
    except Problem:
        raise _make_size_error() from None


def read_frame_id(data: bytes | str, *, is_binary: bool) -> int:
    """Return a frame's ``id`` without decoding its other fields, or 0 if there is none."""
    decode = msgspec.msgpack.decode if is_binary else msgspec.json.decode
    try:
        frame: _FrameId = decode(data, type=_FrameId)  # type: ignore[arg-type]
    except msgspec.DecodeError, UnicodeDecodeError, TypeError, RecursionError:
        return 0
    return frame.id


def _check_msgpack_size(data: bytes) -> Steps[None]:
    position = values = containers = 0
    unread = 1
    while unread and position < len(data):
        pause_at = min(position + BYTES_PER_STEP, len(data))
        while unread and position < pause_at:
            unread -= 1
            marker = data[position]
            if size := _FIXED_SIZES.get(marker):
                position += size
                continue
            start, position = position + 1, position + 1 + _LENGTH_BYTES.get(marker, 0)
            length = int.from_bytes(data[start:position]) if position > start else marker & 0x0F
            if marker not in _CONTAINERS:
                position += length + (marker in _EXTENSIONS)
                continue
            is_map = marker in _MAPS
            unread += 2 * length if is_map else length
            values += length
            containers += 1
            if (
                values > MAX_FRAME_VALUES
                or containers > MAX_JSON_CONTAINERS
                or (is_map and length > MAX_OBJECT_FIELDS)
            ):
                raise _make_size_error()
        yield


def _make_size_error() -> Problem:
    accepted = (
        f"a frame with at most {MAX_FRAME_VALUES} values, {MAX_JSON_CONTAINERS} objects and arrays, "
        f"and {MAX_OBJECT_FIELDS} fields in an object"
    )
    return Problem(
        "too_large", f"too many items: must be {accepted}; {METADATA_LIMIT}", field="frame", accepted=accepted
    )

"""Rejects JSON documents that contain too many values, before any of them is decoded.

A limit in bytes is not enough. Ten MiB of ``{},`` decodes to 3 million objects, which takes hundreds of MiB
and a single call that cannot be interrupted. The check only counts punctuation, using methods of ``bytes``
that are much faster than a decoder.
"""

from typing import Final

from rollbook.errors import Problem
from rollbook.model.limits import METADATA_LIMIT
from rollbook_common.program.pausable_computations import BYTES_PER_STEP, Steps

MAX_JSON_VALUES: Final = 50_000
"""The default limit on the number of values in a document."""

MAX_JSON_CONTAINERS: Final = 100_000
"""Maximum number of objects and arrays, which matters only if the caller allows more values than this."""

MAX_OBJECT_FIELDS: Final = 5000
"""Maximum number of consecutive scalar fields in an object, which are the most expensive values to decode."""

MAX_UNCHECKED_BYTES: Final = 16 * 1024
"""Documents up to this size cannot exceed the limits, so callers can skip the check."""

_NOT_PUNCTUATION: Final = bytes(set(range(256)) - set(b'",:[{}'))
_TOO_MANY_FIELDS: Final = b":," * MAX_OBJECT_FIELDS


def check_json_size(data: bytes, max_values: int = MAX_JSON_VALUES) -> Steps[None]:
    """Raise ``bad_value`` if a document exceeds a limit. Invalid JSON is left for the decoder to reject."""
    values = containers = 0
    recent = escape = b""
    is_in_string = False
    for start in range(0, len(data), BYTES_PER_STEP):
        part = (escape + data[start : start + BYTES_PER_STEP]).replace(b"\\\\", b"").replace(b'\\"', b"")
        escape = b"\\" if part.endswith(b"\\") else b""
        # Dropping adjacent quotes does not change what is inside a string, and leaves little to split.
        pieces = part.translate(None, _NOT_PUNCTUATION).replace(b'""', b"").split(b'"')
        punctuation = b"".join(pieces[is_in_string::2])
        is_in_string ^= len(pieces) % 2 == 0
        values += punctuation.count(b",")
        containers += punctuation.count(b"{") + punctuation.count(b"[")
        recent = recent[-len(_TOO_MANY_FIELDS) :] + punctuation
        if _TOO_MANY_FIELDS in recent:
            raise _make_size_error(f"{MAX_OBJECT_FIELDS} fields in an object, and {METADATA_LIMIT}")
        if values >= max_values:
            raise _make_size_error(f"{max_values} values")
        if containers > MAX_JSON_CONTAINERS:
            raise _make_size_error(f"{MAX_JSON_CONTAINERS} objects and arrays")
        yield


def _make_size_error(limit: str) -> Problem:
    accepted = f"JSON with at most {limit}"
    return Problem("bad_value", f"the JSON is too large: must be {accepted}", field="body", accepted=accepted)

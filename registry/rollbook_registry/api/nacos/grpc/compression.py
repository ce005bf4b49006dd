"""Compression of gRPC messages with gzip.

The sender compresses a message before it reaches the framing, so that many calls can share the result. Only
messages that are sent to many clients are worth compressing.
"""

from typing import Final

from zlib_ng import zlib_ng  # about three times as fast as zlib for instance lists

from rollbook_common.grpc.compressed_message import GZIP_FORMAT, CompressedMessage
from rollbook_common.program.pausable_computations import BYTES_PER_STEP, Steps

MIN_COMPRESSED_BYTES: Final = 2048
"""A smaller message needs only one or two packets, so compressing it would save little."""

_LEVEL: Final = 3
_REPETITIVE_LEVEL: Final = 6
"""Lists with repeated entries use a higher level, which searches far enough back to match whole entries."""


def compress_message(message: bytes, *, is_repetitive: bool = False) -> Steps[CompressedMessage]:
    level = _REPETITIVE_LEVEL if is_repetitive else _LEVEL
    compressor, view = zlib_ng.compressobj(level, wbits=GZIP_FORMAT), memoryview(message)
    parts = []
    for start in range(0, len(message), BYTES_PER_STEP):
        parts.append(compressor.compress(view[start : start + BYTES_PER_STEP]))
        yield
    return CompressedMessage(b"".join([*parts, compressor.flush()]))

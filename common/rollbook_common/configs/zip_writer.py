"""Encodes a zip file as a stream of small pieces, so that it can be sent while it is being built.

``zipfile`` keeps about 500 bytes of objects for each entry, and writes the whole central directory in one
call that its caller cannot pause. This writer keeps only the encoded directory.

The layout is that of Java's ``ZipOutputStream``, which Nacos uses: every entry is deflated, and its checksum
and sizes follow its content. The same input always produces the same bytes.
"""

from __future__ import annotations

import struct
import zlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_CHUNK_BYTES: Final = 65_536

_VERSION: Final = 20
_ZIP64_VERSION: Final = 45
_MADE_ON_UNIX: Final = 3 << 8
_FLAGS: Final = 0x8 | 0x800
"""The sizes follow the content, and the name is in UTF-8."""
_DATE: Final = 1 << 5 | 1
"""January 1, 1980, which is the earliest date that a zip file can store."""
_FILE_MODE: Final = 0o100644

_MAX_COUNT: Final = 0xFFFF
_MAX_OFFSET: Final = 0xFFFFFFFF
"""From these values on, the actual number is stored in a ZIP64 field."""


class ZipWriter:
    """Encodes the entries of one zip file. Consume each iterator completely before requesting the next.

    The iterators can yield empty pieces, so that each step takes little time even if it produces no output.
    """

    def __init__(self) -> None:
        self._offset = 0
        self._count = 0
        self._directory = bytearray()

    def encode_file(self, name: str, parts: Iterable[bytes]) -> Iterator[bytes]:
        raw_name = name.encode()
        common = struct.pack("<4H", _FLAGS, zlib.DEFLATED, 0, _DATE)
        header = struct.pack("<4sH8s12xH2x", b"PK\x03\x04", _VERSION, common, len(raw_name)) + raw_name
        yield header
        deflater = zlib.compressobj(wbits=-zlib.MAX_WBITS)
        crc = size = packed_size = 0
        for part in parts:
            for start in range(0, len(part), _CHUNK_BYTES):
                chunk = part[start : start + _CHUNK_BYTES]
                packed = deflater.compress(chunk)
                crc, size, packed_size = zlib.crc32(chunk, crc), size + len(chunk), packed_size + len(packed)
                yield packed
        packed = deflater.flush()
        sizes = struct.pack("<3L", crc, packed_size + len(packed), size)
        trailer = packed + b"PK\x07\x08" + sizes
        yield trailer

        extra = struct.pack("<2HQ", 1, 8, self._offset) if self._offset >= _MAX_OFFSET else b""
        version = _ZIP64_VERSION if extra else _VERSION
        self._directory += struct.pack("<4s2H", b"PK\x01\x02", _MADE_ON_UNIX | version, version)
        self._directory += common + sizes + struct.pack("<2H6x", len(raw_name), len(extra))
        self._directory += struct.pack("<2L", _FILE_MODE << 16, min(self._offset, _MAX_OFFSET))
        self._directory += raw_name + extra
        self._offset += len(header) + packed_size + len(trailer)
        self._count += 1

    def encode_directory(self, comment: str = "") -> Iterator[bytes]:
        """Yield the end of the zip file. Tools such as ``unzip`` display the comment."""
        count, size, offset = self._count, len(self._directory), self._offset
        for start in range(0, size, _CHUNK_BYTES):
            yield bytes(self._directory[start : start + _CHUNK_BYTES])
        if count >= _MAX_COUNT or offset + size >= _MAX_OFFSET:
            versions = _MADE_ON_UNIX | _ZIP64_VERSION, _ZIP64_VERSION
            yield struct.pack("<4sQ2H8x4Q", b"PK\x06\x06", 44, *versions, count, count, size, offset)
            yield struct.pack("<4s4xQL", b"PK\x06\x07", offset + size, 1)
        count, offset, text = min(count, _MAX_COUNT), min(offset, _MAX_OFFSET), comment.encode()
        yield struct.pack("<4s4x2H2LH", b"PK\x05\x06", count, count, size, offset, len(text)) + text

"""Reads untrusted zip files with a fixed amount of memory for each entry.

``zipfile`` loads the whole central directory before its caller can check a limit, and it reads every name
that lacks the UTF-8 flag as code page 437. This reader yields one entry at a time instead, detects the
encoding of names, and never decompresses more than an entry declares.
"""

from __future__ import annotations

import contextlib
import io
import re
import stat
import struct
import unicodedata
import zlib
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

from rollbook.errors import Problem

if TYPE_CHECKING:
    from collections.abc import Iterator

_END_RECORD: Final = struct.Struct("<12x2LH")
_END_SIGNATURE: Final = b"PK\x05\x06"
_LARGE_END_RECORD: Final = struct.Struct("<4s28x3Q")
_LARGE_END_SIGNATURE: Final = b"PK\x06\x06"
_LARGE_LOCATOR: Final = struct.Struct("<4s16x")
_LARGE_LOCATOR_SIGNATURE: Final = b"PK\x06\x07"
_DIRECTORY_RECORD: Final = struct.Struct("<4s4x2H4x3L3H4x2L")
_DIRECTORY_SIGNATURE: Final = b"PK\x01\x02"
_FILE_HEADER: Final = struct.Struct("<4s22x2H")
_FILE_SIGNATURE: Final = b"PK\x03\x04"

MAX_COMMENT_BYTES: Final = 65_535
_MAX_EXTRA_FIELDS: Final = 16
_CHUNK_BYTES: Final = 65_536

_ENCRYPTED_FLAG: Final = 0x1
_UTF_8_FLAG: Final = 0x800
_STORED: Final = 0
_DEFLATED: Final = 8
_ZIP64_FIELD: Final = 0x1
_UNICODE_PATH_FIELD: Final = 0x7075
_IN_ZIP64_FIELD: Final = 0xFFFFFFFF

_ALPHABET_CODE_PAGES: Final = tuple(f"cp{number}" for number in range(1250, 1258))
_LATIN_IN_CP437: Final = re.compile(rb"[\x00-\x9a\xa0-\xa5\xe1]*")


class ZipEntry(NamedTuple):
    """An entry of the central directory.

    Attributes:
        guessed_encoding: the legacy encoding that the name was decoded with, if any.
        position: the offset of the entry's directory record, which `ZipReader.read_chunks` accepts.
    """

    name: str
    guessed_encoding: str
    size: int
    is_link: bool
    position: int


class _Record(NamedTuple):
    name: bytes
    unicode_name: bytes
    flags: int
    method: int
    crc: int
    packed_size: int
    size: int
    offset: int
    mode: int
    length: int


class ZipReader:
    """A zip file that is open for reading. Only one thread can use it at a time.

    Raises:
        Problem: 400 ``bad_value`` if the file is not a zip file or is corrupt.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._size = file.seek(0, io.SEEK_END)
        start = max(0, self._size - MAX_COMMENT_BYTES - _END_RECORD.size)
        tail = self._read(start, self._size - start)
        found = tail.rfind(_END_SIGNATURE)
        if found < 0 or found + _END_RECORD.size > len(tail):
            raise unreadable_zip("the central directory is missing, so it is truncated or not a zip file")
        size, offset, _ = _END_RECORD.unpack_from(tail, found)
        self.comment = tail[found + _END_RECORD.size :].decode(errors="replace")
        self.declared_count = int.from_bytes(tail[found + 10 : found + 12], "little")
        """The number of entries that the file claims to have. The actual number can be larger."""
        end = start + found
        if tail[:found][-_LARGE_LOCATOR.size :].startswith(_LARGE_LOCATOR_SIGNATURE):
            # Some tools write a ZIP64 record even for small archives.
            end -= _LARGE_LOCATOR.size + _LARGE_END_RECORD.size
            record = self._read(end, _LARGE_END_RECORD.size)
            signature, self.declared_count, size, offset = _LARGE_END_RECORD.unpack(record)
            if signature != _LARGE_END_SIGNATURE:
                raise _corrupt()
        self._directory = range(end - size, end)
        # Offsets do not account for data in front of the archive, such as a self-extracting program.
        self._shift = end - size - offset

    def iter_entries(self) -> Iterator[ZipEntry]:
        position, count = self._directory.start, 0
        while position < self._directory.stop:
            record = self._read_record(position)
            name, encoding = _decode_name(record)
            yield ZipEntry(name, encoding, record.size, stat.S_ISLNK(record.mode), position)
            position += record.length
            count += 1
        # A damaged record can swallow the records that follow it.
        if position != self._directory.stop or count < self.declared_count:
            raise _corrupt()

    def read_chunks(self, position: int, name: str) -> Iterator[bytes]:
        """Yield the content of an entry. Its checksum is verified after the last chunk."""
        record = self._read_record(position)
        if record.flags & _ENCRYPTED_FLAG:
            raise unreadable_zip(f"{name} is encrypted")
        if record.method not in {_STORED, _DEFLATED}:
            # With bzip2 and LZMA, the archive decides how much memory the decompressor allocates.
            raise unreadable_zip(f"{name} uses an unsupported compression method; use deflate")
        size = crc = 0
        with contextlib.suppress(Problem, zlib.error):
            for chunk in self._decompress(record):
                size, crc = size + len(chunk), zlib.crc32(chunk, crc)
                if size > record.size:
                    break
                yield chunk
        if (size, crc) != (record.size, record.crc):
            raise unreadable_zip(f"{name} is corrupt")

    def _decompress(self, record: _Record) -> Iterator[bytes]:
        start = record.offset + self._shift
        signature, *lengths = _FILE_HEADER.unpack(self._read(start, _FILE_HEADER.size))
        start += _FILE_HEADER.size
        # Deflate barely expands data. Without this check, many small entries could share one long stream.
        is_padded = record.packed_size > 2 * record.size + 1024
        if signature != _FILE_SIGNATURE or is_padded or self._read(start, lengths[0]) != record.name:
            raise _corrupt()
        start += sum(lengths)
        end = start + record.packed_size
        inflater = zlib.decompressobj(-zlib.MAX_WBITS)
        for position in range(start, end, _CHUNK_BYTES):
            data = self._read(position, min(_CHUNK_BYTES, end - position))
            if record.method == _STORED:
                yield data
                continue
            while chunk := inflater.decompress(data, _CHUNK_BYTES):
                yield chunk
                data = inflater.unconsumed_tail
            if inflater.eof:
                return

    def _read_record(self, position: int) -> _Record:
        signature, flags, method, crc, packed_size, size, *lengths, attributes, offset = (
            _DIRECTORY_RECORD.unpack(self._read(position, _DIRECTORY_RECORD.size))
        )
        if signature != _DIRECTORY_SIGNATURE:
            raise _corrupt()
        data = self._read(position + _DIRECTORY_RECORD.size, lengths[0] + lengths[1])
        name, extra = data[: lengths[0]], _split_extra_fields(data[lengths[0] :])
        large = io.BytesIO(extra.get(_ZIP64_FIELD, b""))
        size, packed_size, offset = (
            int.from_bytes(large.read(8), "little") if value == _IN_ZIP64_FIELD else value
            for value in (size, packed_size, offset)
        )
        # WinRAR and Info-ZIP add the name in UTF-8, along with a checksum of the legacy name that it matches.
        path = extra.get(_UNICODE_PATH_FIELD, b"")
        unicode_name = path[5:] if path[1:5] == zlib.crc32(name).to_bytes(4, "little") else b""
        length = _DIRECTORY_RECORD.size + sum(lengths)
        return _Record(
            name, unicode_name, flags, method, crc, packed_size, size, offset, attributes >> 16, length
        )

    def _read(self, position: int, size: int) -> bytes:
        if not 0 <= position <= self._size - size:
            raise _corrupt()
        self._file.seek(position)
        data = self._file.read(size)
        if len(data) < size:
            raise _corrupt()
        return data


def _split_extra_fields(data: bytes) -> dict[int, bytes]:
    fields, position = {}, 0
    for _ in range(_MAX_EXTRA_FIELDS):
        if position + 4 > len(data):
            break
        kind, size = struct.unpack_from("<2H", data, position)
        position += 4 + size
        fields[kind] = data[position - size : position]
    return fields


def _decode_name(record: _Record) -> tuple[str, str]:
    """Return an entry's name, and the name of its encoding if that had to be guessed.

    macOS and Linux tools write UTF-8 without setting the flag. Windows uses the system's code page, which is
    GBK in China and code page 437 or a close relative in Western countries.
    """
    raw = record.name
    if record.unicode_name or record.flags & _UTF_8_FLAG or raw.isascii():
        return (record.unicode_name or raw).decode(errors="replace"), ""
    utf_8, common_chinese = _try_decoding(raw, "utf-8"), _try_decoding(raw, "gb2312")
    if utf_8 and (not common_chinese or _is_plausible(utf_8)):
        return utf_8, ""
    gbk = _try_decoding(raw, "gbk")
    if gbk and (common_chinese or not _LATIN_IN_CP437.fullmatch(raw)):
        return gbk, "GBK"
    return raw.decode("cp437"), "code page 437"


def _try_decoding(raw: bytes, encoding: str) -> str:
    try:
        return raw.decode(encoding)
    except UnicodeDecodeError:
        return ""


def _is_plausible(name: str) -> bool:
    """Return whether a name that is valid in both UTF-8 and GBK was probably written in UTF-8.

    Some Chinese words in GBK are also valid two-byte UTF-8 sequences. They decode to a mixture of rare
    characters that no single alphabet contains.
    """
    name = unicodedata.normalize("NFC", name)
    return max(name) >= "\u0800" or any(
        name.encode(page, "replace").decode(page) == name for page in _ALPHABET_CODE_PAGES
    )


def _corrupt() -> Problem:
    return unreadable_zip("the central directory is corrupt")


def unreadable_zip(reason: str) -> Problem:
    return Problem(
        "bad_value",
        f"cannot read the zip file: {reason}",
        field="file",
        accepted="a zip file with entries named GROUP/DATAID",
    )

"""Lists and reads the files in an untrusted zip file, with guards in front of ``zipfile``.

``zipfile`` builds an object for every entry before its caller can check a limit, so the central directory is
measured first. The content of an entry is never decompressed beyond the size that the entry declares.
"""

from __future__ import annotations

import contextlib
import io
import re
import stat
import struct
import zipfile
import zlib
from functools import partial
from typing import TYPE_CHECKING, BinaryIO, Final

from rollbook.errors import Problem
from rollbook_common.configs.archive_files import SourceFile
from rollbook_common.configs.archive_layout import METADATA_FILES
from rollbook_common.configs.zip_names import decode_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook_common.configs.archive_files import ArchiveLimits

DIRECTORY_RECORD_BYTES: Final = 46
"""The size of an entry in the central directory, apart from its name, extra fields and comment."""

END_RECORD: Final = struct.Struct("<10xHL6x")
_ZIP64_END_RECORDS: Final = struct.Struct("<4s28x2Q16xQ4x")
"""The Zip64 end record, followed by its locator."""
_END_SIGNATURE: Final = b"PK\x05\x06"
_ZIP64_SIGNATURE: Final = b"PK\x06\x06"
_LOCATOR_SIGNATURE: Final = b"PK\x06\x07"
_MAX_COMMENT_BYTES: Final = 65_535
_MAX_FIELD_BYTES: Final = 4096
"""Limit on the name and on the extra fields of an entry, which ``zipfile`` decodes in quadratic time."""
_ENCRYPTED_FLAG: Final = 0x1

_ENTRIES_PER_FILE: Final = 4
"""Folders have entries of their own, and macOS adds a second entry for each file and folder."""
_MACOS_ATTRIBUTES: Final = re.compile(r"__MACOSX/.*/")
_CORRUPT_DIRECTORY: Final = "the central directory is corrupt"


def iter_zip_files(file: BinaryIO, limits: ArchiveLimits) -> Iterator[SourceFile]:
    """Yield the files in a zip file, which must stay open for as long as they are read.

    Raises:
        Problem: 400 ``bad_value`` if the zip file is unreadable; 413 ``too_large`` if it exceeds a limit.
    """
    try:
        directory_start = _check_directory(file, limits)
        archive = zipfile.ZipFile(file)
    except UnicodeDecodeError:
        raise _make_problem("a file name is marked as UTF-8 but has another encoding") from None
    except NotImplementedError as error:
        raise _make_problem(f"{error} is not supported") from None
    except (zipfile.BadZipFile, struct.error):
        raise _make_problem(_CORRUPT_DIRECTORY) from None
    offsets = sorted(min(entry.header_offset, directory_start) for entry in archive.infolist())
    next_offsets = dict(zip(offsets, [*offsets[1:], directory_start], strict=False))
    for entry in archive.infolist():
        name, encoding = decode_name(entry)
        # Some Windows tools use backslashes in paths.
        name = name.replace("\\", "/").removeprefix("./")
        if (entry.file_size == 0 and name[-1:] in {"/", ""}) or _MACOS_ATTRIBUTES.match(name):
            continue
        # Each offset is claimed once, so no two entries can share compressed data.
        end = next_offsets.pop(entry.header_offset, 0)
        is_link = stat.S_ISLNK(entry.external_attr >> 16)
        yield SourceFile(
            name,
            entry.file_size,
            partial(_read_entry, archive, entry, name, end),
            fault="it is a symbolic link; add the file that it points to instead" if is_link else "",
            note=encoding and f"file names that are not in UTF-8 were read as {encoding}",
        )


def _check_directory(file: BinaryIO, limits: ArchiveLimits) -> int:
    """Check the size of the central directory and the number of its entries, and return its offset."""
    end, size, count = _locate_directory(file)
    max_entries = _ENTRIES_PER_FILE * (limits.files + len(METADATA_FILES))
    if count > max_entries:
        limits.check(files=count)
    limits.check(directory_bytes=size)
    if size > end:
        raise _make_problem(_CORRUPT_DIRECTORY)
    directory, position, found = _read_at(file, end - size, size), 0, 0
    while position < size:
        name_length, extra_length, comment_length = struct.unpack_from("<3H", directory, position + 28)
        if max(name_length, extra_length) > _MAX_FIELD_BYTES:
            raise _make_problem(f"an entry has a name or attributes longer than {_MAX_FIELD_BYTES} bytes")
        position += DIRECTORY_RECORD_BYTES + name_length + extra_length + comment_length
        if (found := found + 1) > max_entries:
            limits.check(files=found)
    # A damaged entry can swallow the entries that follow it, which ``zipfile`` does not notice.
    if position != size or found < count:
        raise _make_problem(_CORRUPT_DIRECTORY)
    return end - size


def _locate_directory(file: BinaryIO) -> tuple[int, int, int]:
    """Return the offset at which the central directory ends, its size, and its declared number of entries."""
    start = max(0, file.seek(0, io.SEEK_END) - _MAX_COMMENT_BYTES - END_RECORD.size)
    tail = _read_at(file, start, -1)
    index = tail.rfind(_END_SIGNATURE)
    if index < 0 or index + END_RECORD.size > len(tail):
        raise _make_problem("the central directory is missing, so it is truncated or not a zip file")
    count, size = END_RECORD.unpack_from(tail, index)
    end = start + index
    if (zip64_start := end - _ZIP64_END_RECORDS.size) < 0:
        return end, size, count
    records = _read_at(file, zip64_start, _ZIP64_END_RECORDS.size)
    if not records[-20:].startswith(_LOCATOR_SIGNATURE):
        return end, size, count
    signature, count, size, located = _ZIP64_END_RECORDS.unpack(records)
    # Some Python versions follow the locator, so it must not lead to a second record with other sizes.
    if signature != _ZIP64_SIGNATURE or (located < zip64_start and _read_at(file, located, 4) == signature):
        raise _make_problem(_CORRUPT_DIRECTORY)
    return zip64_start, size, count


def _read_at(file: BinaryIO, offset: int, size: int) -> bytes:
    file.seek(offset)
    return file.read(size)


def _read_entry(archive: zipfile.ZipFile, entry: zipfile.ZipInfo, name: str, end: int) -> bytes:
    """Return the content of an entry, whose compressed data must not extend beyond the offset ``end``."""
    if entry.flag_bits & _ENCRYPTED_FLAG:
        raise _make_problem(f"{name} is encrypted")
    if entry.compress_type not in {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
        # ``zipfile`` decompresses bzip2 and LZMA without a limit on the size of the output.
        raise _make_problem(f"{name} uses an unsupported compression method; use deflate")
    # Deflate barely expands data, so a small file has no reason to take long to read.
    is_padded = entry.compress_size > 2 * entry.file_size + 1024
    if not is_padded and 0 <= entry.header_offset < end - entry.compress_size:
        errors = zipfile.BadZipFile, zlib.error, EOFError, UnicodeDecodeError, NotImplementedError
        with contextlib.suppress(*errors), archive.open(entry) as file:
            # Without a size, ``read`` decompresses everything before it discards the excess.
            if len(content := file.read(entry.file_size + 1)) == entry.file_size:
                return content
    raise _make_problem(f"{name} is corrupt")


def _make_problem(reason: str) -> Problem:
    return Problem(
        "bad_value",
        f"cannot read the zip file: {reason}",
        field="file",
        accepted="a zip file with entries named GROUP/DATAID",
    )

"""Lists and reads the files in an untrusted zip file, with guards in front of ``zipfile``.

``zipfile`` builds an object for every entry before its caller can check a limit, so the central directory is
checked while it is being read. The content of an entry is never decompressed beyond its declared size.
"""

import contextlib
import io
import re
import stat
import zipfile
import zlib
from collections.abc import Iterator
from functools import partial
from typing import BinaryIO, Final

lazy import charset_normalizer

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_common.configs.archive_files import ArchiveLimits, SourceFile, normalize_name

_ENTRY_SIGNATURE: Final = b"PK\x01\x02"
_END_SIGNATURE: Final = b"PK\x05\x06"
_MIN_END_RECORD_BYTES: Final = 22
_MAX_END_RECORD_BYTES: Final = _MIN_END_RECORD_BYTES + 65_536
"""Maximum size of a zip file's end record, including its comment. Reads up to this size are not checked."""
_ENCRYPTED_FLAG: Final = 0x1
_UTF_8_FLAG: Final = 0x800

_NAME_ENCODINGS: Final = {"utf_8": "UTF-8", "gb18030": "GBK"}
_ALPHABETIC_CODE_PAGES: Final = range(1250, 1259)

_ENTRIES_PER_FILE: Final = 4
"""Folders have entries of their own, and macOS adds a second entry for each file and folder."""
_MACOS_ATTRIBUTES: Final = re.compile(r"__MACOSX/.*/")
_CORRUPT_DIRECTORY: Final = "the central directory is corrupt"
_READ_ERRORS: Final = zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, UnicodeDecodeError


class _GuardedFile:
    """Checks what ``zipfile`` reads while it opens a file. Its only large read is the central directory."""

    def __init__(self, file: BinaryIO, limits: ArchiveLimits) -> None:
        self.seek, self.tell, self.seekable = file.seek, file.tell, file.seekable
        self._file = file
        self._limits = limits
        self.is_opening = True

    def read(self, size: int = -1) -> bytes:
        if not self.is_opening or size <= _MAX_END_RECORD_BYTES:
            return self._file.read(size)
        self._limits.check(directory_bytes=size)
        directory = self._file.read(size)
        self._limits.check(files=directory.count(_ENTRY_SIGNATURE) // _ENTRIES_PER_FILE)
        return directory


def iter_zip_files(file: BinaryIO, limits: ArchiveLimits) -> Iterator[SourceFile]:
    """Yield the files in a zip file, which must stay open for as long as they are read.

    Raises:
        Problem: 400 ``bad_value`` if the zip file is unreadable; 413 ``too_large`` if it exceeds a limit.
    """
    archive = _open_zip(file, limits)
    decoded_names, note = _decode_names(archive.infolist())
    for entry in archive.infolist():
        name = decoded_names.get(entry, entry.orig_filename)
        # Some Windows tools use backslashes in paths.
        name = name.replace("\\", "/").removeprefix("./")
        if (entry.file_size == 0 and name[-1:] in {"/", ""}) or _MACOS_ATTRIBUTES.match(name):
            continue
        is_link = stat.S_ISLNK(entry.external_attr >> 16)
        yield SourceFile(
            name,
            entry.file_size,
            partial(_read_entry, archive, entry, name),
            fault="it is a symbolic link; add the file that it points to instead" if is_link else "",
            note=note,
        )


def _decode_names(entries: list[zipfile.ZipInfo]) -> tuple[dict[zipfile.ZipInfo, str], str]:
    """Decode the names that do not declare their encoding, and return them with a note for the user.

    Many tools write UTF-8 without declaring it, and Chinese Windows writes GBK. ``zipfile`` reads both
    as code page 437. The encoding has to be guessed, so the note shows an example of the result.
    """
    # On Windows, ``zipfile`` replaces backslashes in ``filename``. A GBK character can contain the same byte
    # as a backslash, so use ``orig_filename``.
    raw_names = {
        entry: entry.orig_filename.encode("cp437")
        for entry in entries
        if not (entry.flag_bits & _UTF_8_FLAG or entry.orig_filename.isascii())
    }
    if not raw_names:
        return {}, ""
    sample = b"\n".join(raw_names.values())
    encodings = ["gb18030"] if _is_utf8_by_accident(sample) else list(_NAME_ENCODINGS)
    best = charset_normalizer.from_bytes(sample, cp_isolation=encodings).best()
    if best is None:
        raise _make_problem("its file names are neither UTF-8 nor GBK; create it again with UTF-8 names")
    names = {entry: raw.decode(best.encoding) for entry, raw in raw_names.items()}
    example = next(iter(names.values()))
    return names, f"file names such as {example!r} were read as {_NAME_ENCODINGS[best.encoding]}"


def _is_utf8_by_accident(names: bytes) -> bool:
    """Return whether these are common Chinese characters in GBK, although they are also valid UTF-8.

    The library prefers UTF-8 for any valid input, but a few short words, such as 系统, are valid UTF-8 too.
    They turn into two-byte characters that belong to no common alphabet.
    """
    text = normalize_name(names.decode(errors="replace"))
    if max(text) > "\u07ff" or "\ufffd" in names.decode("gb2312", "replace"):
        return False
    return all(len(text.encode(f"cp{page}", "ignore")) < len(text) for page in _ALPHABETIC_CODE_PAGES)


def _open_zip(file: BinaryIO, limits: ArchiveLimits) -> zipfile.ZipFile:
    size = file.seek(0, io.SEEK_END)
    declared_count = _read_declared_count(file, size)
    guarded = _GuardedFile(file, limits)
    try:
        archive = zipfile.ZipFile(guarded)
    except UnicodeDecodeError:
        raise _make_problem("a file name is marked as UTF-8 but has another encoding") from None
    except NotImplementedError as error:
        raise _make_problem(f"{error} is not supported") from None
    except zipfile.BadZipFile:
        raise _make_problem(_CORRUPT_DIRECTORY) from None
    guarded.is_opening = False
    entries = archive.infolist()
    if (
        # A damaged entry can swallow the entries that follow it, which ``zipfile`` does not notice.
        len(entries) < declared_count
        # In a zip bomb, many entries share the same compressed data.
        or sum(entry.compress_size for entry in entries) > size
        or not all(0 <= entry.header_offset < size for entry in entries)
    ):
        raise _make_problem(_CORRUPT_DIRECTORY)
    return archive


def _read_declared_count(file: BinaryIO, size: int) -> int:
    """Return the number of entries according to the end record, or 0 if only a Zip64 record contains it."""
    file.seek(max(0, size - _MAX_END_RECORD_BYTES))
    tail = file.read()
    # The signature can also occur by chance inside the record's own fields.
    start = tail.rfind(_END_SIGNATURE, 0, max(0, len(tail) - _MIN_END_RECORD_BYTES + len(_END_SIGNATURE)))
    # ``zipfile.is_zipfile`` cannot make this check, because newer versions also reject a corrupt directory.
    if start < 0:
        raise _make_problem(Phrase("the central directory is missing, so it is truncated or not a zip file"))
    return int.from_bytes(tail[start + 10 : start + 12], "little") % 0xFFFF


def _read_entry(archive: zipfile.ZipFile, entry: zipfile.ZipInfo, name: str) -> bytes:
    if entry.flag_bits & _ENCRYPTED_FLAG:
        raise _make_problem(f"{name} is encrypted")
    if entry.compress_type not in {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
        # ``zipfile`` decompresses bzip2 and LZMA without a limit on the size of the output.
        raise _make_problem(f"{name} uses an unsupported compression method; use deflate")
    # Deflate adds little overhead, so a compressed size far above the declared size indicates corruption.
    if entry.compress_size <= 2 * entry.file_size + 1024:
        with contextlib.suppress(*_READ_ERRORS), archive.open(entry) as file:
            # Without a size, ``read`` decompresses everything before it discards the excess.
            if len(content := file.read(entry.file_size + 1)) == entry.file_size:
                return content
    raise _make_problem(f"{name} is corrupt")


def _make_problem(reason: str | Phrase) -> Problem:
    return Problem(
        "bad_value",
        Phrase("cannot read the zip file: %(reason)s", reason=reason),
        field="file",
        accepted="a zip file with entries named GROUP/DATAID",
    )

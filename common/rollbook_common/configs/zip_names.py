"""Detects the encoding of the names in a zip file, which ``zipfile`` assumes to be code page 437."""

from __future__ import annotations

import re
import struct
import zlib
from typing import TYPE_CHECKING, Final

from rollbook_common.configs.archive_files import normalize_name

if TYPE_CHECKING:
    from zipfile import ZipInfo

_UTF_8_FLAG: Final = 0x800
_UNICODE_PATH_FIELD: Final = struct.pack("<H", 0x7075)

_ALPHABET_CODE_PAGES: Final = tuple(f"cp{number}" for number in range(1250, 1258))
_LATIN_IN_CP437: Final = re.compile(rb"[\x00-\x9a\xa0-\xa5\xe1]*")


def decode_name(entry: ZipInfo) -> tuple[str, str]:
    """Return an entry's name, and the name of its encoding if that had to be guessed.

    macOS and Linux tools write UTF-8 without setting the flag. Windows uses the system's code page, which is
    GBK in China and code page 437 or a close relative in Western countries.
    """
    # Unlike ``filename``, this is unmodified on Windows, where a GBK character can end in a backslash.
    name = entry.orig_filename
    if entry.flag_bits & _UTF_8_FLAG:
        return name, ""
    raw = name.encode("cp437")
    if (unicode_path := _find_unicode_path(entry.extra, raw)) or raw.isascii():
        return unicode_path or name, ""
    utf_8, common_chinese = _try_decoding(raw, "utf-8"), _try_decoding(raw, "gb2312")
    if utf_8 and (not common_chinese or _is_plausible(utf_8)):
        return utf_8, ""
    gbk = _try_decoding(raw, "gbk")
    if gbk and (common_chinese or not _LATIN_IN_CP437.fullmatch(raw)):
        return gbk, "GBK"
    return name, "code page 437"


def _find_unicode_path(extra: bytes, raw_name: bytes) -> str:
    """Return the UTF-8 name that WinRAR and Info-ZIP add, after a checksum of the name that it replaces."""
    head, _, rest = extra.partition(struct.pack("<BL", 1, zlib.crc32(raw_name)))
    if head[-4:-2] != _UNICODE_PATH_FIELD:
        return ""
    return rest[: int.from_bytes(head[-2:], "little") - 5].decode(errors="replace")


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
    name = normalize_name(name)
    return max(name) >= "\u0800" or any(
        name.encode(page, "replace").decode(page) == name for page in _ALPHABET_CODE_PAGES
    )

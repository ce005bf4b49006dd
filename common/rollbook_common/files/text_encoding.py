"""Reads text files that are encoded as UTF-8 or UTF-16, with or without a byte order mark."""

from __future__ import annotations

import codecs
import errno
from typing import TYPE_CHECKING, Final

from rollbook.errors import Problem
from rollbook.net.registry_address import ACCEPTED_CREDENTIALS, are_valid_credentials

if TYPE_CHECKING:
    from pathlib import Path

UTF_8: Final = "utf-8"

BYTE_ORDER_MARK: Final = "\ufeff"

_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, UTF_8),
    # Check UTF-32 first, because its little-endian mark starts with the UTF-16 mark.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def detect_encoding(data: bytes) -> str:
    for prefix, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(prefix):
            return encoding
    # Text does not contain NUL characters, so a zero byte must be half of an ASCII character in UTF-16.
    match [byte != 0 for byte in data[:2]]:
        case [True, False]:
            return "utf-16-le"
        case [False, True]:
            return "utf-16-be"
    return UTF_8


def decode_text(data: bytes) -> str:
    """Decode text and strip its byte order mark.

    Raises:
        ValueError: the encoding is not supported. The message includes the line number but not the line
            itself, which may contain secrets.
    """
    encoding = detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, "replace").count("\n") + 1
        raise ValueError(explain_decoding_error(encoding, line=line)) from None
    return text.removeprefix(BYTE_ORDER_MARK)


def explain_decoding_error(encoding: str, *, line: int) -> str:
    if encoding == UTF_8:
        cause = "the file was saved in another encoding, such as a Windows code page; save it as UTF-8"
    else:
        cause = "the file is truncated or is not a text file"
    return f"line {line} is not valid {encoding.upper()}: {cause}"


def convert_to_utf8(data: bytes, *, is_exported: bool = False) -> bytes:
    """Convert configuration content to UTF-8 if `detect_content_encoding` finds another encoding.

    An XML declaration or HTML ``meta`` element is rewritten to match, because parsers trust it. Any other
    data is returned unchanged. So is valid UTF-8 from an export, in which a zero byte does not mean UTF-16.

    Raises:
        ValueError: the data is not valid in the detected encoding.
    """
    encoding = detect_content_encoding(data)
    if encoding == UTF_8 or (is_exported and data.decode(errors="replace").encode() == data):
        return data
    from rollbook_common.files.markup_charset import declare_utf8  # noqa: PLC0415  # rarely needed

    if encoding == detect_encoding(data):
        return declare_utf8(decode_text(data)).encode()
    try:
        return declare_utf8(data.decode(encoding)).encode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        cause = f"line {line} is not valid in the encoding that the file declares"
    except LookupError:
        cause = "the file declares an unknown encoding"
    raise ValueError(f"{cause}; save it as UTF-8")


def detect_content_encoding(data: bytes) -> str:
    """Detect UTF-16 and UTF-32, as well as an encoding such as GBK that an XML or HTML document declares.

    Valid UTF-8 takes precedence over a declaration. Editors and Nacos save such documents as UTF-8 without
    updating the declaration, and converting them again would corrupt them.
    """
    encoding = detect_encoding(data)
    if encoding != UTF_8:
        return encoding
    try:
        data.decode()
    except UnicodeDecodeError:
        from rollbook_common.files import markup_charset as declared_encoding  # noqa: PLC0415  # rarely needed

        head = data[: declared_encoding.HEAD_LENGTH].decode("latin-1")
        for found in declared_encoding.find_declared_encodings(head)[:1]:
            is_html = declared_encoding.is_html(head)
            return declared_encoding.find_legacy_codec(found["name"], for_html=is_html) or UTF_8
    return UTF_8


def read_text(path: Path) -> str:
    return decode_text(path.read_bytes()).replace("\r\n", "\n")


def check_pem_encoding(path: Path) -> None:
    """Raise ``OSError`` if a PEM file is encoded as UTF-16 or UTF-32, which OpenSSL cannot read."""
    with path.open("rb") as file:
        encoding = detect_encoding(file.read(4))
    if encoding != UTF_8:
        raise _unusable_file_error(path, f"the file is encoded as {encoding.upper()}; save it as UTF-8")


def read_token_file(path: Path) -> str:
    """Read a token or ``NAME:PASSWORD`` from a file. Raises ``OSError`` if it contains neither."""
    try:
        token = read_text(path).strip()
    except ValueError as error:
        raise _unusable_file_error(path, str(error)) from None
    if not are_valid_credentials(token):
        raise _unusable_file_error(
            path, f"the file does not contain valid credentials: expected {ACCEPTED_CREDENTIALS}"
        )
    return token


def check_token_file(path: Path | None) -> None:
    """Raise a ``Problem`` if ``--token-file`` is set and `read_token_file` would reject the file."""
    if path is None:
        return
    try:
        read_token_file(path)
    except OSError as error:
        detail = f"cannot use --token-file {path}: {error.strerror}"
        raise Problem("bad_value", detail, field="--token-file", accepted=ACCEPTED_CREDENTIALS) from None


def _unusable_file_error(path: Path, reason: str) -> OSError:
    return OSError(errno.EINVAL, reason, str(path))

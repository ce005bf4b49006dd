"""Reads text files, which can be UTF-8, or UTF-16 with a byte order mark as PowerShell writes it.

The errors name a line but never quote it, because it may contain secrets.
"""

import errno
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import webencodings

from rollbook.errors import Problem
from rollbook.net.registry_address import ACCEPTED_CREDENTIALS, are_valid_credentials

BYTE_ORDER_MARK: Final = "\ufeff"


def decode_text(data: bytes, *, errors: str = "strict") -> str:
    """Decode text without its byte order mark. Raises ``ValueError`` if it has another encoding."""
    try:
        text, _ = webencodings.decode(data, "utf-8", errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        raise ValueError(explain_decoding_error(error.encoding, line=line)) from None
    return _reject_nul(text)


def decode_chunks(chunks: Iterable[bytes]) -> tuple[Iterator[str], str]:
    """Decode a file that is too large for `decode_text`, and also return the name of its encoding.

    Invalid UTF-8 becomes surrogates, so that the caller can decide whether it matters.
    """
    texts, encoding = webencodings.iter_decode(chunks, "utf-8", "surrogateescape")
    return map(_reject_nul, texts), encoding.name


def _reject_nul(text: str) -> str:
    if "\0" in text:
        raise ValueError(
            "the file contains NUL characters, so it is probably binary, UTF-32, or UTF-16 without a byte "
            "order mark; save it as UTF-8"
        )
    return text


def explain_decoding_error(encoding: str, *, line: int) -> str:
    if encoding == "utf-8":
        cause = "the file was saved in another encoding, such as a Windows code page; save it as UTF-8"
    else:
        cause = "the file is truncated or is not a text file"
    return f"line {line} is not valid {encoding.upper()}: {cause}"


def convert_to_utf8(data: bytes, *, is_exported: bool = False) -> bytes:
    """Convert configuration content from UTF-16, or raise ``ValueError`` as `decode_text` does.

    Other content is returned unchanged. A UTF-8 byte order mark is part of the content, and invalid UTF-8 is
    reported when the content is validated. An export contains what a server stored, which can include NUL
    characters.
    """
    text, encoding = webencodings.decode(data, "utf-8", "replace")
    if encoding.name != "utf-8":
        return decode_text(data).encode()
    if not is_exported and "\N{REPLACEMENT CHARACTER}" not in text:
        _reject_nul(text)
    return data


def read_text(path: Path) -> str:
    return decode_text(path.read_bytes()).replace("\r\n", "\n")


def check_pem_encoding(path: Path) -> None:
    """Raise ``OSError`` if a PEM file is encoded as UTF-16 or UTF-32, which OpenSSL cannot read."""
    if b"\0" in path.read_bytes():
        raise _unusable_file_error(path, "the file is binary, UTF-16, or UTF-32; save it as PEM in UTF-8")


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

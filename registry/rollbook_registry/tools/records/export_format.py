"""The export file format.

An export is an ASCII file with one JSON object per line. Each object holds a record's ``key`` and either its
JSON ``value`` or, if the value cannot be embedded as JSON, its ``base64`` encoding. An encrypted value has
the same form as in a store.

To make truncation detectable, the first line also contains ``"records":null``, and a closing line contains
the number of records and the installation ID. Handwritten files can omit both.
"""

import base64
import json
import re
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import IO, Final

import msgspec
from msgspec import UNSET, Raw, UnsetType

from rollbook.errors import Problem, bad_value
from rollbook_common.api.encryption import NO_KEY
from rollbook_common.files.text_encoding import BYTE_ORDER_MARK, decode_chunks, explain_decoding_error
from rollbook_common.program.wording import format_count
from rollbook_registry.storage.core.encryption import (
    NO_KEYS,
    RESERVED_KEYS,
    KeyRing,
    MissingKeyError,
    read_key_id,
)
from rollbook_registry.storage.core.interface import MAX_BATCH_BYTES, KeyChange, measure_batch
from rollbook_registry.storage.etcd.core.copy_names import ORIGIN_KEY
from rollbook_registry.storage.etcd.maintenance_api import PROBE_KEY
from rollbook_registry.storage.generated_records import IDENTITY_KEY
from rollbook_registry.storage.store_identity import decode_identity
from rollbook_registry.tools.records.record_validation import check_imported_record

EXPORT_FORMAT: Final = 1
"""Increment this only if the previous version would misinterpret an export."""

MAX_REPORTED_LINES: Final = 10

MAX_LINE_LENGTH: Final = 4 * MAX_BATCH_BYTES
"""Limit on the characters in a line. Escaping at most triples the size of a record."""
_READ_BYTES: Final = 256 * 1024
_COMPRESSED_STARTS: Final = (b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh", b"PK\x03\x04")
"""The signatures of gzip, Zstandard, xz, bzip2, and zip."""


class _ExportLine(msgspec.Struct, omit_defaults=True):
    key: str | None = None
    value: Raw = Raw()
    base64: str | None = None
    installation: str = ""
    records: int | UnsetType | None = UNSET


class ExportEncoder:
    """Encodes an export line by line. Without its closing line, an export cannot be imported."""

    def __init__(self, keys: KeyRing = NO_KEYS, key_id: str = "") -> None:
        self._key_ring = keys
        self.key_id = key_id or keys.first_id
        self.count = 0
        self.installation = ""

    def encode_record(self, key: str, value: bytes) -> bytes:
        line = _make_export_line(key, self._key_ring.encrypt(key, value, self.key_id))
        line.records = UNSET if self.count else None
        self.count += 1
        return _escape_non_ascii(msgspec.json.encode(line).decode()).encode() + b"\n"

    def encode_closing_line(self) -> bytes:
        # The closing line stores the format version in ``key`` and ``value``.
        line = _ExportLine(key="format", value=Raw(b"%d" % EXPORT_FORMAT), records=self.count)
        line.installation = self.installation
        return msgspec.json.encode(line) + b"\n"


class ExportReader:
    """Reads an export or a handwritten file line by line, in any encoding that `decode_text` recognizes.

    Args:
        keep_unreadable: Accept records that this version cannot parse or would reject.
        keys: The keys for encrypted values.
        requires_keys: Fail if a value's key is missing, instead of returning that value encrypted.
    """

    def __init__(
        self, stream: IO[bytes], *, keep_unreadable: bool, keys: KeyRing = NO_KEYS, requires_keys: bool = True
    ) -> None:
        self._key_ring = keys
        self._requires_keys = requires_keys
        self._stream = stream
        self._keep_unreadable = keep_unreadable
        self._encoding = ""
        self._keys: set[str] = set()
        self._is_export = False
        self._count: int | None = None  # record count from the closing line
        self.notes: list[str] = []
        self.installation = ""

    def read_records(self) -> Iterator[tuple[str, bytes, tuple[int, int]]]:
        """Yield the key, value, and position of each record. Do not use them until the iteration has ended.

        Raises:
            Problem: 400 ``bad_value`` if the export is truncated or has invalid lines, which the message
                lists.
        """
        faults: list[str] = []
        fault_count = 0
        for number, (text, position) in enumerate(self._read_lines(), 1):
            try:
                record = self._parse_line(number, text) if text.strip() else None
            except MissingKeyError:
                raise
            except Problem as problem:
                fault_count += 1
                if fault_count <= MAX_REPORTED_LINES:
                    faults.append(f"line {number}: {problem.detail}")
                continue
            if record is not None and not faults:
                yield *record, position
        if faults:
            if fault_count > len(faults):
                faults.append(f"and {format_count(fault_count - len(faults), 'more invalid line')}")
            if self._is_export and self._count is None:
                faults.append("the export is also truncated: its closing line is missing")
            raise Problem("bad_value", "\n".join(faults), field="file")
        _check_export_complete(len(self._keys), self._count, is_export=self._is_export)
        self._keys.clear()

    def read_value_at(self, position: tuple[int, int]) -> bytes | None:
        """Read a value again from a seekable stream. Return ``None`` if its line is no longer a record."""
        offset, length = position
        self._stream.seek(offset)
        try:
            text = self._stream.read(length).decode(self._encoding)
            return self._read_line_value(_parse_export_line(text))
        except Problem, UnicodeDecodeError:
            return None

    def _read_lines(self) -> Iterator[tuple[str, tuple[int, int]]]:
        """Yield each line with its offset and length in bytes."""
        offset = self._stream.tell() if self._stream.seekable() else 0
        head = self._stream.read(_READ_BYTES)
        if head.startswith(_COMPRESSED_STARTS):
            raise Problem("bad_value", "the input is compressed; decompress it first", field="file")
        pending, number = "", 1
        try:
            texts, self._encoding = decode_chunks(
                chain([head], iter(partial(self._stream.read, _READ_BYTES), b""))
            )
            if head.startswith(mark := BYTE_ORDER_MARK.encode(self._encoding)):
                offset += len(mark)
            for text in chain(texts, "\n"):
                *lines, pending = (pending + text).split("\n")
                for line in lines:
                    length = len(f"{line}\n".encode(self._encoding))
                    yield line, (offset, length)
                    offset, number = offset + length, number + 1
                _check_line_length(pending, number)
        except (UnicodeDecodeError, UnicodeEncodeError) as error:
            detail = explain_decoding_error(error.encoding, line=number)
            raise Problem("bad_value", detail, field="file", accepted="UTF-8") from None
        except ValueError as error:
            raise Problem("bad_value", str(error), field="file") from None

    def _parse_line(self, number: int, text: str) -> tuple[str, bytes] | None:
        if self._count is not None:
            raise Problem(
                "bad_value", "unexpected data after the closing line: a file must contain only one export"
            )
        line = _parse_export_line(text)
        if isinstance(line.records, int):
            self._count = _parse_record_count(line)
            self.installation = line.installation or self.installation
            return None
        self._is_export |= line.records is None
        if line.key is None:
            raise Problem("bad_value", "missing key: must be a record key, such as namespace/test")
        if line.key in RESERVED_KEYS or line.key in {ORIGIN_KEY, PROBE_KEY}:
            raise Problem("bad_value", f"the key {line.key} is reserved: must be a record key")
        if line.key in self._keys:
            raise Problem("bad_value", f"duplicate key {line.key}: each key must appear only once")
        key, value = sys.intern(line.key), self._read_line_value(line)
        self._keys.add(key)
        if key == IDENTITY_KEY:  # Some existing exports contain it as an ordinary record.
            self.installation = decode_identity(value).own_id
            return None
        if not self._keep_unreadable:
            self.notes += [f"line {number}: {note}" for note in check_imported_record(key, value)]
        if (size := measure_batch([KeyChange(key, value)], {key: None})) > MAX_BATCH_BYTES:
            raise Problem(
                "bad_value", f"{key}: the record is {size} bytes, but the limit is {MAX_BATCH_BYTES} bytes"
            )
        return key, value

    def _read_line_value(self, line: _ExportLine) -> bytes:
        value = _decode_line_value(line)
        if not self._requires_keys and read_key_id(value) not in self._key_ring.ids:
            return value
        self._key_ring.check_has_key(read_key_id(value), "the input")
        value = self._key_ring.decrypt(line.key or "", value)
        if read_key_id(value) != NO_KEY and not self._keep_unreadable:
            raise Problem(
                "bad_value", f"{line.key}: the encrypted value is corrupted or belongs to another record"
            )
        return value


def _check_line_length(line: str, number: int) -> None:
    if len(line) > MAX_LINE_LENGTH:
        raise ValueError(
            f"line {number} is longer than {MAX_LINE_LENGTH} characters: must be a single record"
        )


def _check_export_complete(found: int, count: int | None, *, is_export: bool) -> None:
    if count == found or (count is None and found and not is_export):
        return
    if not found and count is None:
        error = "the input contains no records and no closing line, so the export probably failed"
    elif count is None:
        error = (
            f"the export is truncated: it ends after {format_count(found, 'record')} without a closing line"
        )
    else:
        error = f"the file contains {format_count(found, 'record')}, but its closing line reports {count}"
    accepted = (
        f'a complete export (if no records are missing, end the file with the line {{"records":{found}}})'
    )
    raise Problem("bad_value", f"{error}; the input must be {accepted}", field="records", accepted=accepted)


# --- writing a line --------------------------------------------------------------------------------------


def _make_export_line(key: str, value: bytes) -> _ExportLine:
    try:
        msgspec.json.decode(value)
        text = value.decode()
    except msgspec.MsgspecError, RecursionError, ValueError:
        text = ""
    # Embed the value as JSON only if importing it would restore exactly the same bytes.
    if (
        text
        and "\n" not in text
        and text == text.strip()
        and _unescape_non_ascii(_escape_non_ascii(text)) == text
    ):
        return _ExportLine(key=key, value=Raw(value))
    return _ExportLine(key=key, base64=base64.b64encode(value).decode())


_NON_ASCII_REGEX: Final = re.compile(r"[^\x00-\x7f]+")
# Match every escape, so that the second half of an escaped backslash is not mistaken for the start of one.
_ESCAPE_REGEX: Final = re.compile(r"(?:\\u[0-9a-fA-F]{4})+|\\.")


def _escape_non_ascii(text: str) -> str:
    if text.isascii():
        return text
    return _NON_ASCII_REGEX.sub(lambda found: json.dumps(found[0])[1:-1], text)


def _unescape_non_ascii(text: str) -> str:
    def plain(found: re.Match[str]) -> str:
        if not found[0].startswith("\\u"):
            return found[0]
        return "".join(
            # Lone surrogates stay escaped because UTF-8 cannot encode them.
            one if one > "\x7f" and not "\ud800" <= one <= "\udfff" else f"\\u{ord(one):04x}"
            for one in json.loads(f'"{found[0]}"')
        )

    return _ESCAPE_REGEX.sub(plain, text) if "\\u" in text else text


# --- reading a line --------------------------------------------------------------------------------------


def _parse_export_line(text: str) -> _ExportLine:
    try:
        return msgspec.json.decode(text, type=_ExportLine)
    except RecursionError:
        raise Problem("bad_value", "invalid record: its value is nested too deeply") from None
    except msgspec.MsgspecError as error:
        accepted = 'an object such as {"key":"namespace/test","value":{"title":"Test"}}'
        raise Problem("bad_value", f"invalid record ({error}): must be {accepted}") from None


def _parse_record_count(line: _ExportLine) -> int:
    version = bytes(line.value) or b"1"
    if not isinstance(line.records, int) or not version.isdigit():
        raise bad_value("records", line.records, "the number of records")
    if int(version) > EXPORT_FORMAT:
        raise Problem(
            "bad_value",
            f"the export uses format {int(version)} from a newer version of Rollbook; this version only "
            f"supports format {EXPORT_FORMAT}",
        )
    return line.records


def _decode_line_value(line: _ExportLine) -> bytes:
    if line.base64 is None:
        if not bytes(line.value):
            raise Problem(
                "bad_value", f"{line.key}: missing value: must be a JSON object, unless base64 is set"
            )
        return _unescape_non_ascii(bytes(line.value).decode()).encode()
    try:
        return base64.b64decode(line.base64, validate=True)
    except ValueError:
        raise Problem("bad_value", f"{line.key}: the base64 field is not valid Base64") from None

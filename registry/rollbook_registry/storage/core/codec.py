"""Converts durable records to and from their stored form.

A stored record has a readable key, such as ``namespace/test``, and a JSON value. Different versions of the
registry can share a store, so decoding ignores unknown fields and updating a record preserves them. A record
that cannot be decoded is reported and skipped. The optional ``format`` field of a value holds its format
version, which defaults to 1.
"""

import functools
from collections.abc import Iterable
from typing import Any, Final, NamedTuple, get_args, get_origin

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model.unknown_fields import TolerantDecoder
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.core.record_kind import (
    RecordChange,
    RecordKind,
    UnreadableReason,
    UnreadableRecordError,
)

RECORD_FORMAT: Final = 1
"""Increment this only if the previous version would misread a value. New fields with defaults are safe."""


class UnreadableRecord(NamedTuple):
    key: str
    reason: UnreadableReason
    detail: str
    accepted: str = ""
    """The form that an invalid segment of the key must have, if it is known."""


class EncodedRecord(KeyChange):
    """An encoded change that carries the original record, to avoid decoding it again after the commit."""

    record: RecordChange


class RecordCodec:
    """Encodes and decodes the records of the given kinds."""

    def __init__(self, *kinds: RecordKind[Any, Any]) -> None:
        self.kinds = kinds
        self._by_name = {kind.name: kind for kind in kinds}
        self._by_change_type: dict[object, RecordKind[Any, Any]] = {kind.change: kind for kind in kinds}

    def find_kind(self, name: str) -> RecordKind[Any, Any] | None:
        return self._by_name.get(name)

    def kind_of_change(self, change: RecordChange) -> RecordKind[Any, Any]:
        return self._by_change_type[type(change)]

    def encode_record(self, record_change: RecordChange, *, previous: bytes | None = None) -> KeyChange:
        """Encode a record for the store, preserving any unknown fields in its ``previous`` value.

        Raises:
            Problem: 400 ``bad_value`` if decoding the result would not return the same record.
        """
        kind = self.kind_of_change(record_change)
        key = f"{kind.name}/{kind.format_key(record_change[0])}"
        record = record_change[1]
        try:
            value = None if record is None else msgspec.json.encode(record)
        except UnicodeEncodeError as error:
            raise bad_value(key, error.object, "a string that can be encoded as UTF-8") from None
        if previous is not None and value is not None:
            value = self._keep_unknown_fields(previous, value, kind.model)
        encoded = EncodedRecord(key, value)
        encoded.record = record_change
        if kind.is_read_back or previous is not None:
            # Never acknowledge a record that the registry could not load after a restart.
            again = self.decode_record(encoded)
            if isinstance(again, UnreadableRecord):
                raise bad_value(key, again.detail, "a record that can be decoded after it is stored")
            if again != record_change:
                raise bad_value(key, record_change, "a record with canonical names and finite numbers")
            encoded.record = again
        return encoded

    def encode_stored_record(self, record_change: RecordChange) -> KeyChange:
        """Encode a record that was read from the store, skipping the validation in `encode_record`."""
        kind = self.kind_of_change(record_change)
        key, record = record_change
        value = None if record is None else msgspec.json.encode(record)
        return KeyChange(f"{kind.name}/{kind.format_key(key)}", value)

    def decode_records(
        self, changes: Iterable[KeyChange]
    ) -> tuple[list[RecordChange], list[UnreadableRecord]]:
        records: list[RecordChange] = []
        unreadable: list[UnreadableRecord] = []
        for change in changes:
            found = change.record if type(change) is EncodedRecord else self.decode_record(change)
            if isinstance(found, UnreadableRecord):
                unreadable.append(found)
            else:
                records.append(found)
        return records, unreadable

    def decode_record(self, change: KeyChange) -> RecordChange | UnreadableRecord:
        try:
            return self._decode_change(change)
        except UnreadableRecordError as error:
            return UnreadableRecord(change.key, error.reason, str(error), error.accepted)

    def _decode_change(self, change: KeyChange) -> RecordChange:
        name, _, rest = change.key.partition("/")
        parts = rest.split("/")
        kind = self.find_kind(name)
        if kind is None:
            known = ", ".join(kind.name for kind in self.kinds)
            raise UnreadableRecordError(
                UnreadableReason.UNKNOWN_KIND, f"unknown record kind {name!r} (known kinds: {known})"
            )
        if len(parts) != kind.key_format.count("/") + 1:
            raise UnreadableRecordError(
                UnreadableReason.BAD_KEY, f"wrong number of key segments after {name!r} (found {len(parts)})"
            )
        try:
            key = kind.parse_key(parts)
        except Problem as problem:
            raise UnreadableRecordError(UnreadableReason.BAD_KEY, problem.detail, problem.accepted) from None
        if change.value is None:
            return kind.change(key, None)
        record = kind.normalize(_decode_value(change.value, kind.model))
        try:
            kind.check_stored(key, record)
        except Problem as problem:
            raise UnreadableRecordError(UnreadableReason.BAD_VALUE, problem.detail) from None
        return kind.change(key, record)

    def is_same_record(self, key: str, one: bytes, other: bytes) -> bool:
        """Return whether two values of a key are equivalent.

        Unknown fields are compared too. It makes no difference whether a default is spelled out or omitted.
        """
        found = self.decode_record(KeyChange(key, one))
        if isinstance(found, UnreadableRecord) or found != self.decode_record(KeyChange(key, other)):
            return one == other
        first, second = (
            msgspec.json.decode(self.encode_record(found, previous=value).value or b"")
            for value in (one, other)
        )
        return bool(first == second)

    def _keep_unknown_fields(self, previous: bytes, changed: bytes, type_: Any) -> bytes:
        """Copy the unknown fields of the previous value into the changed value.

        Records and their nested models are merged field by field. Other values, such as a health check or a
        password hash, are replaced as a whole, because their unknown fields only make sense together with the
        known fields that they were written with.
        """
        if any(type_ in (kind.model, *kind.nested_models) for kind in self.kinds):
            known, old = _field_types(type_), _read_fields(previous)
            kept = {
                name: self._keep_unknown_in_field(old.get(name), new, known[name])
                for name, new in _read_fields(changed).items()
            }
            return msgspec.json.encode(
                kept | {name: value for name, value in old.items() if name not in known}
            )
        if get_origin(type_) is dict and b"null" not in (previous, changed):
            old, values = _read_fields(previous), get_args(type_)[1]
            return msgspec.json.encode(
                {
                    name: self._keep_unknown_in_field(old.get(name), new, values)
                    for name, new in _read_fields(changed).items()
                }
            )
        decode = _tolerant_decoder(type_).decode
        return previous if decode(previous) == decode(changed) else changed

    def _keep_unknown_in_field(self, old: msgspec.Raw | None, new: msgspec.Raw, type_: Any) -> msgspec.Raw:
        if old is None or old == new:
            return new
        return msgspec.Raw(self._keep_unknown_fields(bytes(old), bytes(new), type_))


# --- values ----------------------------------------------------------------------------------------------

_read_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


@functools.cache
def _tolerant_decoder(type_: Any) -> TolerantDecoder[Any]:
    return TolerantDecoder(type_, "json")


class _FormatVersion(msgspec.Struct):
    format: int = 1


def _decode_value(value: bytes, model: type[msgspec.Struct]) -> msgspec.Struct:
    try:
        if b'"format"' in value:
            version = msgspec.json.decode(value, type=_FormatVersion).format
            if version > RECORD_FORMAT:
                raise UnreadableRecordError(
                    UnreadableReason.FUTURE,
                    f"the record uses format {version}, but this version only supports format "
                    f"{RECORD_FORMAT}",
                )
        return _tolerant_decoder(model).decode(value)  # type: ignore[no-any-return]  # decoder is untyped
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        raise UnreadableRecordError(UnreadableReason.BAD_VALUE, str(error)) from None


@functools.cache
def _field_types(model: type[msgspec.Struct]) -> dict[str, Any]:
    return {field.encode_name: field.type for field in msgspec.structs.fields(model)}

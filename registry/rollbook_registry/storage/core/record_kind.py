"""Describes a kind of durable record: its keys, its model, and its validation.

To add a kind, define the model, a named tuple ``(key, record or None)`` for changes, and a `RecordKind` in
the layer that uses the records. Add the kind to :mod:`rollbook_registry.record_kinds`, and receive its
changes through `RecordService.listeners`. Storage, export, import, and replication need no further code.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

import msgspec

RecordChange = tuple[Any, Any]
"""A key and its new record (``None`` for a deletion), as an instance of the kind's ``change`` type."""


class UnreadableReason(StrEnum):
    UNKNOWN_KIND = "unknown_kind"
    BAD_KEY = "bad_key"
    BAD_VALUE = "bad_value"
    OTHER_INSTANCE = "other_instance"  # the key and the value describe different instances
    FUTURE = "future_version"


class UnreadableRecordError(Exception):
    def __init__(self, reason: UnreadableReason, detail: str, accepted: str = "") -> None:
        super().__init__(detail)
        self.reason = reason
        self.accepted = accepted


def _keep_record[RecordT: msgspec.Struct](record: RecordT) -> RecordT:
    return record


def _accept_any(*_: Any) -> None:
    pass


@dataclass(frozen=True, kw_only=True)
class RecordKind[KeyT, RecordT: msgspec.Struct]:
    """The definition of one kind of durable record.

    Attributes:
        name: The first segment of the kind's keys in the store.
        key_format: The remaining segments, separated by ``/``, as shown in error messages.
        change: The named tuple that represents a change to a record.
        format_key: Formats a key as the segments that follow ``name``.
        parse_key: The inverse of ``format_key``. Raises `Problem` unless the key is in canonical form.
        normalize: Converts a decoded record from any stored shape to the one that the registry writes.
        check_stored: Raises `Problem` if the registry cannot use the record.
        check_limits: Raises `Problem` if the API would reject the record. Only imports call it.
        nested_models: Nested models whose unknown fields are preserved when the record is updated.
        is_secret: Whether the record's value must be kept out of error messages.
        is_read_back: Whether to decode each record before writing it, to verify that it can be loaded after a
            restart. Kinds with large values can skip this if their only writer always produces valid records.
    """

    name: str
    key_format: str
    change: Callable[[KeyT, RecordT | None], RecordChange]
    model: type[RecordT]
    format_key: Callable[[KeyT], str]
    parse_key: Callable[[list[str]], KeyT]
    normalize: Callable[[RecordT], RecordT] = _keep_record
    check_stored: Callable[[KeyT, RecordT], object] = _accept_any
    check_limits: Callable[[RecordT], object] = _accept_any
    nested_models: tuple[type[msgspec.Struct], ...] = ()
    is_secret: bool = False
    is_read_back: bool = True

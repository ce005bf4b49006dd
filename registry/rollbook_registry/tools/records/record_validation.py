"""Validates records before they are imported.

Import files can be written by hand, so this module translates msgspec's errors into JSON terms and suggests
corrections for misspelled fields. The errors never include the values of secret records.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.identifiers import MAX_PORT
from rollbook.model.limits import MAX_WEIGHT
from rollbook.model.records import ACCEPTED_CHECK_TYPE
from rollbook_common.settings.declarations import find_closest_name
from rollbook_registry.naming.model.record_kinds import PERSISTENT_INSTANCES
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.codec import UnreadableRecord
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.core.record_kind import UnreadableReason

_FIELD_FORMATS: Final = {
    "protect_threshold": "a number between 0 and 1",
    "weight": f"a number between 0 and {MAX_WEIGHT:g}",
    "port": f"an integer between 0 and {MAX_PORT}",
    "type": ACCEPTED_CHECK_TYPE,
    "interval": "a number of seconds",
    "timeout": "a number of seconds",
    "metadata": "an object with string values",
}
"""Descriptions of the accepted values, for fields where the JSON type alone is not specific enough."""

_JSON_TYPE_NAMES: Final = {
    "float": "a number",
    "int": "an integer",
    "str": "a string",
    "bool": "true or false",
    "object": "an object",
    "array": "an array",
    "null": "null",
}

# These patterns match msgspec's validation errors.
_WRONG_TYPE_REGEX: Final = re.compile(r"Expected `([^`]+)`, got `[^`]+`(?: - at `\$\.?([^`]*)`)?")
_WRONG_CHOICE_REGEX: Final = re.compile(r"Invalid enum value .* - at `\$\.?([^`]*)`")
_MISSING_FIELD_REGEX: Final = re.compile(r"Object missing required field `([^`]+)`(?: - at `\$\.?([^`]*)`)?")


def check_imported_record(key: str, value: bytes) -> Iterator[str]:
    """Reject a record that the registry could not load or that its API would not accept.

    Returns:
        Warnings about fields that this version ignores.

    Raises:
        Problem: 400 ``bad_value`` if the record is invalid.
    """
    found = RECORD_CODEC.decode_record(KeyChange(key, value))
    if isinstance(found, UnreadableRecord):
        raise Problem("bad_value", f"{key}: {_explain_unreadable(found, value)}")
    try:
        RECORD_CODEC.kind_of_change(found).check_limits(found[1])
    except Problem as problem:
        raise Problem("bad_value", f"{key}: {problem.detail}") from None
    return (f"{key}: {note}" for note in _find_unknown_fields(msgspec.json.decode(value), found[1]))


def _explain_unreadable(found: UnreadableRecord, value: bytes) -> str:
    kind = RECORD_CODEC.find_kind(found.key.partition("/")[0])
    if kind is None:
        return f"{found.detail}; if a newer version wrote it, import it with --keep-unreadable"
    if found.reason is UnreadableReason.FUTURE:
        return f"{found.detail}; use --keep-unreadable to import it anyway"
    if found.reason is UnreadableReason.OTHER_INSTANCE:
        return f"the key does not match the instance in the value: must be {_expected_instance_key(value)}"
    if found.reason is UnreadableReason.BAD_VALUE:
        return _explain_decoding_error(found.detail, b"null" if kind.is_secret else value)
    if found.accepted:
        return found.detail
    return f"{found.detail}; keys must have the form {kind.name}/{kind.key_format}"


def _expected_instance_key(value: bytes) -> str:
    entry = msgspec.json.decode(value)["entry"]
    fields = {name: entry[name] for name in EntryRef.__struct_fields__ if name in entry}
    ref = msgspec.convert(fields, EntryRef)
    return f"{PERSISTENT_INSTANCES.name}/{PERSISTENT_INSTANCES.format_key(ref)}"


def _explain_decoding_error(detail: str, value: bytes) -> str:
    """Rephrase a recognized msgspec error in JSON terms. Return any other message unchanged."""
    if missing := _MISSING_FIELD_REGEX.fullmatch(detail):
        return f"{'.'.join(filter(None, (missing[2], missing[1])))} is missing"
    if wrong := _WRONG_TYPE_REGEX.fullmatch(detail):
        path, types = wrong[2] or "", wrong[1].split(" | ")
    elif wrong := _WRONG_CHOICE_REGEX.fullmatch(detail):
        path, types = wrong[1], []
    else:
        return detail
    accepted = _FIELD_FORMATS.get(path.rpartition(".")[2]) or " or ".join(
        _JSON_TYPE_NAMES.get(one, one) for one in types
    )
    return (
        f"invalid {path or 'value'}{_describe_wrong_value(msgspec.json.decode(value), path)}: must be "
        f"{accepted}"
    )


def _describe_wrong_value(value: Any, path: str) -> str:
    # msgspec reports every key of a mapping, such as metadata, as "[...]", so the value cannot be looked up.
    if value is None or "[" in path:
        return ""
    for name in filter(None, path.split(".")):
        value = value.get(name) if isinstance(value, dict) else None
    return f" {json.dumps(value, ensure_ascii=False)[:80]}"


def _find_unknown_fields(raw: Any, record: object, path: str = "") -> Iterator[str]:
    """Yield a warning for each unknown field, which is either a typo or a field from a newer version."""
    if not isinstance(raw, dict) or not isinstance(record, msgspec.Struct):
        return
    known = {field.encode_name: field.name for field in msgspec.structs.fields(record)}
    for name, value in raw.items():
        if name in known:
            yield from _find_unknown_fields(value, getattr(record, known[name]), f"{path}{name}.")
        elif name != "format":
            closest = find_closest_name(name, known)
            hint = f"; did you mean {closest}?" if closest else ""
            yield f"this version ignores the unknown field {path}{name}{hint}"

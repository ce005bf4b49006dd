"""How much the metadata and history of configurations count toward ``--max-config-bytes``.

The limit is meant to bound memory and storage, so every part of a record whose size a client controls is
counted. Content counts with its length in UTF-8, which is how the catalog holds it.
"""

from typing import Final

import msgspec

from rollbook.model.configs import ConfigKey
from rollbook_registry.configs.core.records import ConfigRecord, HistoryRecord

RECORD_BYTES: Final = 1024
"""The minimum size of a record. It covers the fixed fields and `_INCLUDED_BYTES` of names and metadata."""
_INCLUDED_BYTES: Final = 256

_STRING_OVERHEAD: Final = 64
_MAX_CHARACTER_BYTES: Final = 4


def measure_record(key: ConfigKey, record: ConfigRecord | None) -> int:
    """Return the size of a version's metadata, or of a tombstone."""
    if record is None:
        return 0
    items = record.tags if record.rule is None else (*record.tags, *record.rule.targets, record.rule.tag)
    text = "".join(
        (
            record.description,
            record.schema,
            record.app,
            record.use,
            record.effect,
            record.encrypted_data_key,
            record.source,
            record.created_by,
            record.changed_by,
            record.annotation.note if record.annotation else "",
            record.proposed_by,
            record.rollout.detail if record.rollout else "",
            *items,
        )
    )
    # The name is part of two keys in the store, one for the metadata and one for the content.
    size = 2 * (len(key.namespace) + len(key.group) + len(key.data_id)) + _STRING_OVERHEAD * len(items)
    size += _measure_text(text)
    return RECORD_BYTES + max(0, size - _INCLUDED_BYTES)


def measure_entry(key: ConfigKey, entry: HistoryRecord | None) -> int:
    return 0 if entry is None else measure_record(key, entry) + len(entry.middle)


def _measure_text(text: str) -> int:
    """Return an upper bound for both the stored size, which includes JSON escapes, and the size in memory."""
    try:
        size = len(msgspec.json.encode(text))
    except UnicodeEncodeError:
        size = len(text)  # the write is rejected when the record is encoded
    # Python keeps the UTF-8 form of a non-ASCII string next to its wide characters once it has been encoded.
    return size if text.isascii() else size + _MAX_CHARACTER_BYTES * len(text)

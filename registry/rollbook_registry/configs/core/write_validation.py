"""Limits on what a write can contain: its change note, description, tags, and number of configurations."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from rollbook.errors import bad_value
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import CONFIG_TYPES
from rollbook_registry.configs.core.records import check_encrypted_data_key
from rollbook_registry.storage.core.interface import MAX_CHANGES

if TYPE_CHECKING:
    from rollbook_registry.configs.core.write_request import ConfigDetails, ConfigWrite

MAX_WRITES: Final = MAX_CHANGES // 3
"""Maximum number of configurations in one atomic write. Each one needs up to three records."""

_DETAIL_LIMITS: Final = {
    "description": 1024,
    "app": 128,
    "use": 32,
    "effect": 32,
    "schema": 32_768,
}
MAX_NOTE_LENGTH: Final = 256
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
MAX_TAGS: Final = 5
MAX_SEARCH_TAG_LENGTH: Final = 64


def check_note(note: str) -> str:
    """Validate a change note. Control characters are rejected because terminals display notes."""
    if len(note) > MAX_NOTE_LENGTH or _CONTROL_CHARACTER.search(note):
        accepted = f"a single line of at most {MAX_NOTE_LENGTH} characters, without control characters"
        raise bad_value("note", note, accepted)
    return note.strip()


def check_details(details: ConfigDetails) -> None:
    if details.type is not None and details.type not in CONFIG_TYPES:
        raise bad_value("type", details.type, f"one of {', '.join(CONFIG_TYPES)}")
    for field, limit in _DETAIL_LIMITS.items():
        value = getattr(details, field)
        if value is not None and len(value) > limit:
            raise bad_value(field, value, f"a string of at most {limit} characters")
    check_encrypted_data_key(details.encrypted_data_key or "")
    tags = details.tags or ()
    if len(tags) > MAX_TAGS or not all(
        0 < len(tag) <= MAX_SEARCH_TAG_LENGTH and "," not in tag for tag in tags
    ):
        raise bad_value(
            "tags",
            tags,
            f"a list of at most {MAX_TAGS} tags, each 1 to {MAX_SEARCH_TAG_LENGTH} characters long and "
            "without commas",
        )


def check_write(write: ConfigWrite) -> None:
    if write.content is not None:
        check_config_content(write.content)
    check_details(write.details)

"""Limits on what a write can contain: its change note, details, and number of configurations."""

import re
from typing import Final

import msgspec

from rollbook.errors import bad_value
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.config_details import check_config_details
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.phrases import Phrase
from rollbook_registry.configs.core.write_request import ConfigDetails, ConfigWrite
from rollbook_registry.storage.core.interface import MAX_CHANGES

MAX_WRITES: Final = MAX_CHANGES // 3
"""Maximum number of configurations in one atomic write. Each one needs up to three records."""

BATCH_LIMIT: Final = f"publish at most {MAX_CONFIG_BYTES} bytes of content at a time"

MAX_NOTE_LENGTH: Final = 256
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


def check_note(note: str) -> str:
    """Validate a change note. Control characters are rejected because terminals display notes."""
    if len(note) > MAX_NOTE_LENGTH or _CONTROL_CHARACTER.search(note):
        accepted = Phrase(
            "a single line of at most %(limit)s characters, without control characters", limit=MAX_NOTE_LENGTH
        )
        raise bad_value("note", note, accepted)
    return note.strip()


def check_details(details: ConfigDetails) -> None:
    check_config_details(msgspec.structs.asdict(details))


def check_write(write: ConfigWrite) -> None:
    if write.content is not None:
        check_config_content(write.content)
    check_details(write.details)

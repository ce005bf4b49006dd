"""Validates the details that are published with a configuration, such as its type, description and tags."""

import re
from collections.abc import Mapping
from typing import Any, Final

from rollbook.errors import bad_value
from rollbook.model.configs import CONFIG_TYPES
from rollbook.model.limits import MAX_DESCRIPTION_LENGTH, check_length
from rollbook.phrases import Phrase

MAX_DETAIL_LENGTHS: Final = {
    "description": MAX_DESCRIPTION_LENGTH,
    "app": 128,
    "use": 32,
    "effect": 32,
    "schema": 32_768,
}
MAX_TAGS: Final = 5
MAX_SEARCH_TAG_LENGTH: Final = 64

MAX_ENCRYPTED_DATA_KEY: Final = 4096
ENCRYPTED_DATA_KEY_REGEX: Final = r"[!-~]*"
_ENCRYPTED_DATA_KEY: Final = re.compile(ENCRYPTED_DATA_KEY_REGEX)


def check_config_details(details: Mapping[str, Any], prefix: str = "") -> None:
    """Validate the details that are present and not ``None``. ``prefix`` precedes field names in errors."""
    if (type_ := details.get("type")) is not None and type_ not in CONFIG_TYPES:
        raise bad_value(f"{prefix}type", type_, Phrase("one of %(choices)s", choices=", ".join(CONFIG_TYPES)))
    for name, limit in MAX_DETAIL_LENGTHS.items():
        check_length(details.get(name) or "", f"{prefix}{name}", limit)
    check_encrypted_data_key(details.get("encrypted_data_key") or "", f"{prefix}encrypted_data_key")
    tags = details.get("tags") or ()
    if len(tags) > MAX_TAGS or not all(
        0 < len(tag) <= MAX_SEARCH_TAG_LENGTH and "," not in tag for tag in tags
    ):
        raise bad_value(
            f"{prefix}tags",
            tags,
            Phrase(
                "a list of at most %(limit)s tags, each 1 to %(max_search_tag_length)s characters "
                "long and without commas",
                limit=MAX_TAGS,
                max_search_tag_length=MAX_SEARCH_TAG_LENGTH,
            ),
        )


def check_encrypted_data_key(value: str, field: str = "encrypted_data_key") -> None:
    """Validate a data key. It must be safe to send in an HTTP header."""
    if len(value) > MAX_ENCRYPTED_DATA_KEY or not _ENCRYPTED_DATA_KEY.fullmatch(value):
        accepted = f"a string of at most {MAX_ENCRYPTED_DATA_KEY} visible ASCII characters"
        raise bad_value(field, "(not shown)", accepted)

"""Size limits that apply to all APIs. An error caused by a limit includes the limit's value."""

from typing import Final

from rollbook import selector
from rollbook.errors import Problem, bad_value
from rollbook.phrases import Phrase

MAX_METADATA_PAIRS: Final = 1024
"""Maximum number of metadata keys. This is as many as fit in the default Nacos limit of 1,024 characters."""

MAX_METADATA_BYTES: Final = 32 * 1024
"""Maximum total size of metadata keys and values, encoded as UTF-8. Dubbo lists every method name here."""

MAX_DESCRIPTION_LENGTH: Final = 1024
"""Maximum length of free-text fields, such as titles and reasons."""

MAX_WEIGHT: Final = 10000.0
"""Maximum instance weight. Nacos has the same limit."""

MAX_ENTRIES_PER_FRAME: Final = 10_000
"""Clients that have more entries than this split them across several messages."""

MAX_SERVICES_PER_BARRIER: Final = 1000

MAX_HELD_PER_FRAME: Final = 1000
"""Maximum number of cached instance lists that a client reports in one message.

Clients send several messages if they have more, which keeps each one below :data:`MAX_FRAME_BYTES`.
"""

MAX_FRAME_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of a message that a session sends to the registry."""

MAX_BODY_BYTES: Final = 1024 * 1024
"""Maximum size of an HTTP request body."""

MAX_REPORTED_CONFIGS: Final = 64
"""Maximum number of configurations whose delivery status one session can report."""

MAX_CONFIG_BYTES: Final = 1024 * 1024
"""Maximum size of a configuration's content, encoded as UTF-8."""

MAX_SELECTOR_LENGTH: Final = selector.MAX_SELECTOR_LENGTH

CONTENT_LIMIT: Final = f"a configuration's content must be at most {MAX_CONFIG_BYTES} bytes"
ACCEPTED_METADATA: Final = f"at most {MAX_METADATA_PAIRS} pairs and {MAX_METADATA_BYTES} bytes in total"
METADATA_LIMIT: Final = f"metadata must be {ACCEPTED_METADATA}"


def request_too_large(limit: str, accepted: str = "") -> Problem:
    """Build the error for a request that is too large to be read.

    The size of an encoded request means little to its sender, so ``limit`` states the rule for the field that
    can be large, such as :data:`CONTENT_LIMIT`.
    """
    return Problem(
        "too_large",
        Phrase("the request is too large: %(limit)s", limit=limit),
        field="body",
        accepted=accepted,
    )


def check_length(value: str, field: str, limit: int = MAX_DESCRIPTION_LENGTH) -> None:
    if len(value) > limit:
        raise bad_value(field, value, Phrase("a string of at most %(limit)s characters", limit=limit))


def check_fraction(value: float | None, field: str) -> float | None:
    if value is not None and not 0 <= value <= 1:
        raise bad_value(field, value, Phrase("a number between 0 and 1"))
    return value

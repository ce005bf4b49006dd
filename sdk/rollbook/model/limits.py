"""Size limits that apply to all APIs. An error caused by a limit includes the limit's value."""

from __future__ import annotations

from typing import Final

MAX_METADATA_PAIRS: Final = 1024
"""Nacos limits only the total length, by default to 1,024 characters, which allows for this many keys."""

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

MAX_CONFIG_BYTES: Final = 1024 * 1024
"""Maximum size of a configuration's content, encoded as UTF-8."""

MAX_SELECTOR_LENGTH: Final = 1024

MAX_SELECTOR_TERMS: Final = 32

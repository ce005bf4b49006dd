"""Records that keep versions without encryption from starting on an encrypted store."""

from collections.abc import Mapping
from typing import Final

GUARD_RECORDS: Final[Mapping[str, bytes]] = {}

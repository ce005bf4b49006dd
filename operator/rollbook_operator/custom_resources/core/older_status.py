"""Fallback for a status that names the owner of a record only in the message of a condition.

Older operators write such a status, as does this one if the CRDs have not been upgraded. Older operators also
parse the message, so its wording must stay the same until this module is deleted.
"""

from __future__ import annotations

import re
from typing import Final

_OWNER_MESSAGE: Final = re.compile(r"(?P<record>.+) belongs to (?P<namespace>[^/ ]+)/(?P<name>\S+)")


def infer_record_owner(message: str) -> dict[str, str] | None:
    """Return the ``status.recordOwner`` that corresponds to the message."""
    match = _OWNER_MESSAGE.fullmatch(message)
    return match.groupdict() if match else None

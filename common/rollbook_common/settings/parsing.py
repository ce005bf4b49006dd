"""Parses booleans, numbers and durations consistently in flags, variables, files and query strings.

On invalid input, each parser raises a ``ValueError`` whose message describes the accepted format.
"""

import math
import re
from typing import Final

ACCEPTED_BOOLEAN: Final = "true or false"
ACCEPTED_INTEGER: Final = "an integer"
ACCEPTED_NUMBER: Final = "a number such as 0.5"
ACCEPTED_DURATION: Final = "a duration such as 500ms, 15s, 1m30s, 2h or 1d"

_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}

BOOLEAN_PATTERN: Final = (
    r"^[ \t]*(?:"
    + "|".join("".join(f"[{c}{c.upper()}]" if c.isalpha() else c for c in word) for word in _BOOLEANS)
    + r")[ \t]*$"
)
"""A regular expression that matches the accepted booleans, for use in JSON schemas."""

_MAX_INTEGER_LENGTH: Final = 30
"""Maximum length in characters. The limit is needed because ``int`` takes quadratic time."""

_GROUPED_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,3}(?:,[0-9]{3})+")

_NUMBER_PATTERN: Final = r"([0-9]+(?:\.[0-9]+)?)"
_UNIT_SECONDS: Final = {"d": 86400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_PLAIN_SECONDS: Final = re.compile(_NUMBER_PATTERN)
_DURATION: Final = re.compile(
    r"\s*+".join(f"(?:{_NUMBER_PATTERN} ?{unit}(?![a-z]))?" for unit in _UNIT_SECONDS), re.IGNORECASE
)
"""The whitespace between units is matched possessively, so a long run of spaces cannot cause backtracking."""


def parse_boolean(text: str) -> bool:
    found = _BOOLEANS.get(text.strip().lower())
    if found is None:
        raise ValueError(ACCEPTED_BOOLEAN)
    return found


def parse_integer(text: str) -> int:
    """Parse an integer such as ``5000``, ``5_000`` or ``5,000``."""
    text = text.strip()
    if _GROUPED_INTEGER.fullmatch(text):
        text = text.replace(",", "")
    try:
        if len(text) <= _MAX_INTEGER_LENGTH:
            return int(text)
    except ValueError:
        pass
    raise ValueError(ACCEPTED_INTEGER)


def parse_number(text: str) -> float:
    """Parse a number such as ``0.5``. Commas are rejected, because their meaning depends on the locale."""
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if math.isnan(number):
        raise ValueError(ACCEPTED_NUMBER)
    return number


def parse_duration(text: str) -> float:
    """Convert a duration such as ``500ms`` or ``1m30s`` to seconds. A number without a unit means seconds."""
    text = text.strip()
    if _PLAIN_SECONDS.fullmatch(text):
        return float(text)
    found = _DURATION.fullmatch(text)
    if found is None or not text:
        raise ValueError(ACCEPTED_DURATION)
    amounts = zip(found.groups(), _UNIT_SECONDS.values(), strict=True)
    return sum(float(amount) * seconds for amount, seconds in amounts if amount)

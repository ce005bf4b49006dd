"""The findings that syntax checks report, and the checks that several formats have in common.

A finding gives a line and column. It may name a key, but it never quotes a value, which could be a password.
"""

import re
from typing import Final, NamedTuple

MAX_DEPTH: Final = 500
"""Maximum nesting of YAML, JSON and XML. Parsers keep state for every level, and many of them recurse."""
MAX_MANIFEST_DEPTH: Final = 64
"""Maximum nesting of manifests and kubeconfigs. It bounds recursion and is far more than they need."""
MAX_NUMBER_LENGTH: Final = 4300
"""Python's limit on the digits of an integer, which exists because conversion takes quadratic time."""

IDEOGRAPHIC_SPACE: Final = "\u3000"
_SPACE_NAMES: Final = {
    **dict.fromkeys(
        "\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2008\u2009\u200a\u205f", "a Unicode space"
    ),
    **dict.fromkeys("\u00a0\u2007\u202f", "a no-break space"),
    **dict.fromkeys("\u200b\u2060", "a zero-width space"),
    IDEOGRAPHIC_SPACE: "an ideographic space",
    "\ufeff": "a byte order mark",
}
FALSE_SPACES: Final = "".join(_SPACE_NAMES)
"""Characters that look like whitespace but that parsers treat as text. They come from copying and pasting."""
FALSE_SPACE: Final = re.compile(f"[{FALSE_SPACES}]")

_PRINTABLE_KEY: Final = re.compile(r"[\w.\[\]/-]{1,100}")


class Finding(NamedTuple):
    """A problem in the content. Lines and columns start at 1, and columns count characters."""

    line: int
    column: int
    message: str

    def __str__(self) -> str:
        return f"line {self.line}, column {self.column}: {self.message}"


class ContentError(ValueError):
    """Raised for a finding that prevents a parser from continuing."""

    def __init__(self, finding: Finding) -> None:
        super().__init__(str(finding))
        self.finding = finding


class UncheckedContentError(ContentError):
    """Raised for content that may be valid, but that would be too expensive or unsafe to parse."""


def normalize_content(text: str, format_: str) -> str:
    """Remove a byte order mark and convert line endings to LF, which is the form that the parsers expect.

    Every character keeps the line and column at which an editor shows it.
    """
    text = text.removeprefix("\ufeff")
    # tomllib converts line endings itself, and treats a carriage return on its own as an error.
    return text if format_ == "toml" else text.replace("\r\n", "\n").replace("\r", "\n")


def make_finding(text: str, offset: int, message: str) -> Finding:
    return Finding(text.count("\n", 0, offset) + 1, offset - text.rfind("\n", 0, offset), message)


def make_syntax_error(text: str, offset: int, language: str, reason: str = "") -> ContentError:
    """Return the error for invalid syntax, naming the character at that position if it is invisible."""
    if FALSE_SPACE.match(text, offset):
        reason = describe_false_space(text[offset])
    message = f"invalid {language}: {reason}" if reason else f"invalid {language}"
    return ContentError(make_finding(text, offset, message))


def make_limit_error(text: str, offset: int, excess: str) -> ContentError:
    """Return the error for content that may be valid but would be too expensive to parse."""
    return UncheckedContentError(
        make_finding(text, offset, f"{excess}, so the rest of the content was not read")
    )


def make_depth_error(text: str, offset: int, limit: int = MAX_DEPTH) -> ContentError:
    return make_limit_error(text, offset, f"nested too deeply (the limit is {limit} levels)")


def describe_duplicate(key: str) -> str:
    return f'duplicate key "{key}"' if _PRINTABLE_KEY.fullmatch(key) else "duplicate key"


def report_duplicate(text: str, key: str, *, offset: int, first_offset: int) -> Finding:
    first_line = text.count("\n", 0, first_offset) + 1
    return make_finding(text, offset, f"{describe_duplicate(key)}, first defined on line {first_line}")


def describe_false_space(character: str) -> str:
    return (
        f"{_SPACE_NAMES[character]} (U+{ord(character):04X}) is read as text, not as whitespace; "
        "remove it or replace it with a regular space"
    )

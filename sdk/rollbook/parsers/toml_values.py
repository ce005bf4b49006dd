"""Parses TOML with ``tomllib``, after rejecting the input that it cannot handle cheaply.

``tomllib`` recurses into nested values, takes quadratic time and memory for a dotted key, and keeps about
1 KB of bookkeeping for every table and array. It also copies the full path of each table in a dotted key.
"""

import re
import tomllib
from collections.abc import Iterator
from typing import Any, Final

from rollbook.parsers.findings import (
    MAX_NUMBER_LENGTH,
    ContentError,
    describe_duplicate,
    make_depth_error,
    make_limit_error,
    make_syntax_error,
)

MAX_TOML_DEPTH: Final = 100
"""Maximum combined depth of a table header and the dotted keys, inline tables and arrays below it."""
MAX_TOML_TABLES: Final = 250_000
_LEVELS_PER_TABLE: Final = 10
"""Deep paths cost more, so each table in a dotted key counts as an extra table per this many levels."""

# Closing quotes are optional, so that an unterminated string is scanned only once.
_PART: Final = re.compile(r"""[\w-]++|"(?:[^"\\\n]++|\\.)*+"?|'[^'\n]*+'?""")
_TOKEN: Final = re.compile(
    r'''#.*|"""(?:[^"\\]++|\\[\s\S]|"(?!""))*+"{0,5}'''
    r"""|'''(?:[^']++|'(?!''))*+'{0,5}"""
    r"|(?P<open>[\[{])|(?P<close>[\]}])"
    rf"|(?P<word>(?:{_PART.pattern})(?:[ \t]*+\.[ \t]*+(?:{_PART.pattern})){{0,{MAX_TOML_DEPTH}}}+)"
    r"(?P<equals>[ \t]*+=)?"
)
"""Matches a comment, a multiline string, a bracket, or a word, which is a dotted key or a scalar."""
_ERROR_POSITION: Final = re.compile(r"\(at line (\d+), column (\d+)\)$")


def parse_toml(text: str, *, max_tables: int = MAX_TOML_TABLES) -> dict[str, Any]:
    """Return the document's value. Raises `ContentError` for invalid syntax or when a limit is exceeded."""
    check_toml_limits(text, max_tables)
    try:
        return tomllib.loads(text)
    except ValueError as error:
        raise _convert_error(text, str(error)) from None


def check_toml_limits(text: str, max_tables: int = MAX_TOML_TABLES) -> None:
    """Raise `ContentError` if the text would be too expensive for ``tomllib``."""
    tables = 0
    for token, dots, depth in _scan_tokens(text):
        word = token["word"] or ""
        tables += bool(token["open"])
        # A single dot outside an assignment is usually a decimal point.
        if dots > 1 or token["equals"]:
            tables += dots * (1 + depth // _LEVELS_PER_TABLE)
        if depth > MAX_TOML_DEPTH or dots >= MAX_TOML_DEPTH:
            raise make_depth_error(text, token.start(), MAX_TOML_DEPTH)
        if tables > max_tables:
            excess = f"too many tables and arrays (the limit is {max_tables:,}, or fewer if deeply nested)"
            raise make_limit_error(text, token.start(), excess)
        if len(word) > MAX_NUMBER_LENGTH and word[0] not in "\"'":
            excess = f"the unquoted key or value is too long (the limit is {MAX_NUMBER_LENGTH:,} characters)"
            raise make_limit_error(text, token.start(), excess)


def _scan_tokens(text: str) -> Iterator[tuple[re.Match[str], int, int]]:
    """Yield each token, the number of dots that separate its parts, and its depth in the document."""
    outer_depths: list[int] = []  # the depth just outside each open bracket
    header_depth = depth = 0
    is_header = is_value = False
    for token in _TOKEN.finditer(text):
        word = token["word"] or ""
        dots = len(_PART.findall(word)) - 1 if "." in word else 0
        if token["open"]:
            if not outer_depths and not is_value:
                is_header, depth = True, 0
            outer_depths.append(depth)
            depth += 1
        elif token["close"] and outer_depths:
            is_header, depth = False, outer_depths.pop()
        elif token["equals"]:
            depth = (outer_depths[-1] + 1 if outer_depths else header_depth) + dots
        elif is_header:
            header_depth = depth = dots + 1
        is_value = bool(token["equals"])
        yield token, dots, depth


def _convert_error(text: str, message: str) -> ContentError:
    # The parser's own message is not shown, because it can quote the content.
    offset = len(text)
    if found := _ERROR_POSITION.search(message):
        offset += int(found[2]) - 1 - len(text.split("\n", int(found[1]) - 1)[-1])
    if message.startswith(("Cannot ", "Duplicate ")) and (key := _find_last_key(text, offset)):
        return make_syntax_error(text, key.start(), "TOML", describe_duplicate(key["word"].strip("\"'")))
    return make_syntax_error(text, offset, "TOML")


def _find_last_key(text: str, end: int) -> re.Match[str] | None:
    """Return the key of the assignment or header that ends at ``end``, where tomllib reports a duplicate."""
    keys: list[re.Match[str] | None] = [None]
    for token in _TOKEN.finditer(text, 0, end):
        if token["open"]:
            keys.append(None)
        elif token["close"]:
            keys.pop()
        elif token["equals"] or (token["word"] and keys[-1] is None):
            keys[-1] = token
    return keys[-1]

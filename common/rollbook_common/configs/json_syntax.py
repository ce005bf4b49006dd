"""Checks JSON against RFC 8259 and finds duplicate keys.

``json.loads`` is not suitable for this. It builds the whole value in one call that holds the global
interpreter lock, accepts ``NaN``, rejects long integers, and cannot tell where a duplicate key is.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from rollbook.parsers.findings import MAX_DEPTH, make_depth_error, make_syntax_error, report_duplicate

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook.parsers.findings import Finding

_TOKEN: Final = re.compile(
    r"[ \t\n]*+(?:(?P<literal>-?(?:0|[1-9][0-9]*+)(?:\.[0-9]++)?(?:[eE][-+]?[0-9]++)?|true|false|null)"
    r"|(?P<character>.?))"
)
_LITERAL: Final = "literal"
_END: Final = ""
_VALUE: Final = frozenset({_LITERAL, '"', "[", "{"})
_KEY: Final = frozenset('"')
_COLON: Final = frozenset(":")
_FIRST_ITEM: Final = _VALUE | {"]"}
_FIRST_KEY: Final = _KEY | {"}"}
_AFTER_ITEM: Final = frozenset(",]")
_AFTER_MEMBER: Final = frozenset(",}")
_AFTER_DOCUMENT: Final = frozenset({_END})

_DECODER: Final = json.JSONDecoder()


def check_json(text: str) -> Iterator[Finding]:
    # One entry per open container: the offsets of an object's keys, or None for an array.
    opened: list[dict[str, int] | None] = []
    expected, position = _VALUE, 0
    while True:
        kind, string, offset, position = _read_token(text, position, expected)
        keys = opened[-1] if opened else None
        if kind in {"[", "{"}:
            if len(opened) == MAX_DEPTH:
                raise make_depth_error(text, offset)
            opened.append({} if kind == "{" else None)
            expected = _FIRST_KEY if kind == "{" else _FIRST_ITEM
        elif kind == '"' and keys is not None and expected is not _VALUE:
            if (first := keys.setdefault(string, offset)) != offset:
                yield report_duplicate(text, string, offset=offset, first_offset=first)
            expected = _COLON
        elif kind in {",", ":"}:
            expected = _KEY if kind == "," and keys is not None else _VALUE
        elif kind == _END:
            return
        else:
            if kind in {"]", "}"}:
                opened.pop()
            expected = _get_tokens_after_value(opened)


def _read_token(text: str, position: int, expected: frozenset[str]) -> tuple[str, str, int, int]:
    """Return the next token's kind, its value if it is a string, and its start and end offsets."""
    found = _TOKEN.match(text, position)
    assert found is not None  # noqa: S101  # the pattern also matches the end of the input
    kind = _LITERAL if found["literal"] else found["character"]
    offset = found.start("literal" if found["literal"] else "character")
    if kind not in expected:
        raise make_syntax_error(text, offset, "JSON")
    if kind != '"':
        return kind, "", offset, found.end()
    try:
        string, end = _DECODER.raw_decode(text, offset)
    except json.JSONDecodeError as error:
        raise make_syntax_error(text, error.pos, "JSON") from None
    return kind, string, offset, end


def _get_tokens_after_value(opened: list[dict[str, int] | None]) -> frozenset[str]:
    if not opened:
        return _AFTER_DOCUMENT
    return _AFTER_ITEM if opened[-1] is None else _AFTER_MEMBER

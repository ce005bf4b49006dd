"""Checks JSON against RFC 8259 and finds duplicate keys.

``json`` validates the syntax. Its hooks receive no positions, so a search of the text that it accepted
locates duplicate keys, excessive nesting, and the nonstandard constants ``NaN`` and ``Infinity``.
"""

import json
import re
from collections.abc import Iterator
from typing import Final

from rollbook.parsers.findings import (
    MAX_DEPTH,
    Finding,
    make_depth_error,
    make_syntax_error,
    report_duplicate,
)

JSON_TOKEN: Final = re.compile(
    r'("(?:[^"\\]++|\\.)*+"?)(?P<colon>\s*+:)?|[\[\]{}]|(?P<constant>NaN|-?Infinity)'
)
_STRING_OR_COMMENT: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?|(?P<comment>//.*|/\*[\s\S]*?(?:\*/|\Z))')


def parse_commented_json(text: str) -> None:
    """Raise `ContentError` for invalid JSON. Like Spring, accept comments and duplicate keys."""
    text = _STRING_OR_COMMENT.sub(
        lambda found: re.sub(".", " ", found[0]) if found["comment"] else found[0], text
    )
    try:
        json.loads(text, parse_int=len, object_pairs_hook=len)
    except json.JSONDecodeError as error:
        raise make_syntax_error(text, error.pos, "JSON") from None
    except RecursionError:
        raise make_depth_error(text, 0) from None


def check_json(text: str) -> Iterator[Finding]:
    try:
        # The hooks discard the values, which saves memory and accepts integers of any length.
        json.loads(text, parse_int=len, object_pairs_hook=len)
    except json.JSONDecodeError as error:
        yield from _check_accepted_text(text[: error.pos])
        raise make_syntax_error(text, error.pos, "JSON") from None
    except RecursionError:
        pass  # The search stops where the nesting exceeds the limit.
    yield from _check_accepted_text(text)


def _check_accepted_text(text: str) -> Iterator[Finding]:
    key_offsets: list[dict[str, int]] = []
    for token in JSON_TOKEN.finditer(text):
        offset = token.start()
        if token["colon"]:
            key = json.loads(token[1])
            if (first := key_offsets[-1].setdefault(key, offset)) != offset:
                yield report_duplicate(text, key, offset=offset, first_offset=first)
        elif token["constant"]:
            raise make_syntax_error(text, offset, "JSON")
        elif token[0] in {"[", "{"}:
            if len(key_offsets) == MAX_DEPTH:
                raise make_depth_error(text, offset)
            key_offsets.append({})
        elif token[0] in {"]", "}"}:
            key_offsets.pop()

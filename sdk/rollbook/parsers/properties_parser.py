"""Parses and checks the ``java.util.Properties`` format."""

import io
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from rollbook.parsers.findings import (
    FALSE_SPACE,
    FALSE_SPACES,
    IDEOGRAPHIC_SPACE,
    ContentError,
    Finding,
    describe_false_space,
    make_finding,
    report_duplicate,
)

_WHITESPACE: Final = " \t\f"
_ESCAPE_OR_SEPARATOR: Final = re.compile(r"\\.|([=: \t\f])")
_ESCAPE: Final = re.compile(r"\\(?:u([0-9A-Fa-f]{4})|(.))", re.DOTALL)
_FALSE_INDENT: Final = re.compile(rf"\n[ \t\f]*+(?!{IDEOGRAPHIC_SPACE})[{FALSE_SPACES}]")
_ESCAPED_CHARACTERS: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_DOCUMENT_SEPARATORS: Final = frozenset({"#---", "!---"})
"""Comments that Spring Boot treats as the start of a new document, which can repeat earlier keys."""


class _Entry(NamedTuple):
    """A key and its value, with the offsets of the lines that define them and the document's number."""

    key: str
    value: str
    start: int
    end: int
    document: int


def parse_properties(text: str) -> dict[str, str]:
    """Return the properties. If a key is repeated, the last value wins."""
    return {entry.key: entry.value for entry in read_entries(text)}


def check_properties(text: str) -> Iterator[Finding]:
    offsets: dict[str, int] = {}
    document = 0
    for entry in read_entries(text):
        if entry.document != document:
            offsets, document = {}, entry.document
        if (space := _find_false_space(text, entry)) is not None:
            yield make_finding(text, space, describe_false_space(text[space]))
        elif (first := offsets.setdefault(entry.key, entry.start)) != entry.start:
            yield report_duplicate(text, entry.key, offset=entry.start, first_offset=first)


def _find_false_space(text: str, entry: _Entry) -> int | None:
    """Find a `FALSE_SPACE` match in the key, or at the start of the value or a continuation line."""
    # Chinese and Japanese paragraphs are indented with ideographic spaces, so a value may start with one.
    if FALSE_SPACE.search(entry.key) or FALSE_SPACE.match(entry.value[:1].replace(IDEOGRAPHIC_SPACE, "")):
        # Search the source, because a character that is written as an escape is intentional.
        found = FALSE_SPACE.search(text, entry.start, entry.end)
    else:
        found = _FALSE_INDENT.search(text, entry.start, entry.end)
    return found.end() - 1 if found is not None else None


def read_entries(text: str) -> Iterator[_Entry]:
    lines = io.StringIO(text)
    document = 0
    for first in lines:
        line = first.lstrip(_WHITESPACE)
        start = lines.tell() - len(line)
        line = line.removesuffix("\n")
        if not line or line[0] in "#!":
            document += first.rstrip() in _DOCUMENT_SEPARATORS
            continue
        joined = io.StringIO()
        while _ends_with_backslash(line):
            joined.write(line[:-1])
            line = next(lines, "").lstrip(_WHITESPACE).removesuffix("\n")
        key, value = _split_entry(joined.getvalue() + line)
        try:
            entry = _Entry(_unescape(key), _unescape(value), start, lines.tell(), document)
        except ValueError:
            offset = next((e.start() for e in _ESCAPE.finditer(text, start) if e[2] == "u"), start)
            message = "invalid properties file (\\u must be followed by four hexadecimal digits)"
            raise ContentError(make_finding(text, offset, message)) from None
        yield entry


def _ends_with_backslash(line: str) -> bool:
    return (len(line) - len(line.rstrip("\\"))) % 2 == 1


def _split_entry(line: str) -> tuple[str, str]:
    end = next((found.start() for found in _ESCAPE_OR_SEPARATOR.finditer(line) if found[1]), len(line))
    value = line[end:].lstrip(_WHITESPACE)
    return line[:end], value[1:].lstrip(_WHITESPACE) if value[:1] in {"=", ":"} else value


def _unescape(text: str) -> str:
    if "\\" not in text:
        return text
    # Combine surrogate pairs, which are written as two consecutive escapes.
    return _ESCAPE.sub(_decode_escape, text).encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _decode_escape(escape: re.Match[str]) -> str:
    digits, character = escape.groups()
    if character == "u":
        raise ValueError(character)
    return chr(int(digits, 16)) if digits else _ESCAPED_CHARACTERS.get(character, character)

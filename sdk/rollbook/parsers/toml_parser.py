"""Parses TOML 1.0 in time and memory that are proportional to the input.

``tomllib`` needs quadratic memory for a dotted key, and about 1 KB of bookkeeping for every table and array.
This module therefore reads the structure of a document itself, and leaves the decoding of strings, numbers
and dates to ``tomllib``. The tests compare the results of the two parsers.
"""

from __future__ import annotations

import enum
import re
import tomllib
from typing import TYPE_CHECKING, Any, Final

from rollbook.parsers.findings import (
    describe_duplicate,
    make_depth_error,
    make_limit_error,
    make_syntax_error,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.parsers.findings import ContentError, Finding

MAX_TOML_DEPTH: Final = 100
MAX_TOML_TABLES: Final = 100_000
MAX_NUMBER_LENGTH: Final = 4300
"""Matches the number of digits beyond which Python refuses to convert a string to an integer."""

_SPACE: Final = re.compile(r"[ \t]*+")
_BLANK: Final = re.compile(r"[ \t\n]*+")
_COMMENT: Final = re.compile(r"(?:#[^\x00-\x08\n-\x1f\x7f]*+)?")
_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]*+")
_UNQUOTED_VALUE: Final = re.compile(r"(?:[0-9]{4}-[0-9]{2}-[0-9]{2} (?=[0-9]))?[A-Za-z0-9_.:+-]*+")
_SIMPLE_INTEGER: Final = re.compile(r"0|[1-9][0-9]{0,17}")
_SIMPLE_STRING: Final = re.compile(r""""[^"\\\x00-\x1f\x7f]*+"(?!")|'[^'\x00-\x1f\x7f]*+'(?!')""")
_ESCAPE_OR_END: Final = {
    '"""': re.compile(r'\\.|("{3,5})', re.DOTALL),
    "'''": re.compile(r"('{3,5})"),
    '"': re.compile(r'\\.|(["\n])'),
    "'": re.compile(r"(['\n])"),
}
_ERROR_POSITION: Final = re.compile(r"\(at line (\d+), column (\d+)\)$")
_ASSIGNMENT: Final = "v="


class _Origin(enum.Enum):
    """How a table came to exist, which determines what can be added to it later."""

    PARENT_OF_HEADER = enum.auto()
    HEADER = enum.auto()
    DOTTED_KEY = enum.auto()
    ARRAY_HEADER = enum.auto()


_Origins = dict[int, _Origin]
"""Maps the ``id`` of each table or array of tables that can still be extended to its origin."""


def parse_toml(text: str) -> dict[str, Any]:
    return _Parser(text, keeps_items=True).parse_document()


def check_toml(text: str) -> Iterable[Finding]:
    """Raise `ContentError` at the first error. TOML has no lesser findings, since it forbids duplicates."""
    _Parser(text, keeps_items=False).parse_document()
    return ()


class _Parser:
    def __init__(self, text: str, *, keeps_items: bool) -> None:
        self._text = text
        self._keeps_items = keeps_items
        self._position = 0
        self._tables = 0

    def parse_document(self) -> dict[str, Any]:
        root: dict[str, Any] = {}
        origins: _Origins = {}
        table, depth = root, 0
        while self._skip_blank_lines():
            if self._accept("["):
                table, depth = self._parse_header(root, origins)
            else:
                self._parse_pair(table, origins, depth)
            self._read(_SPACE)
            self._read(_COMMENT)
            if self._position < len(self._text):
                self._expect("\n")
        return root

    def _parse_header(self, table: Any, origins: _Origins) -> tuple[dict[str, Any], int]:
        """Parse ``[a.b]`` or ``[[a.b]]``, and return the table that it opens and the table's depth."""
        is_array = self._accept("[")
        *parents, (name, offset) = self._parse_key(0)
        self._expect("]]" if is_array else "]")
        for parent, parent_offset in parents:
            table = self._get_or_add_table(table, parent, origins)
            if id(table) not in origins:
                raise self._make_duplicate_error(parent, parent_offset)
            if isinstance(table, list):
                table = table[-1]
        if is_array:
            if name not in table:
                origins[id(table.setdefault(name, []))] = _Origin.ARRAY_HEADER
            if origins.get(id(table[name])) is not _Origin.ARRAY_HEADER:
                raise self._make_duplicate_error(name, offset)
            table[name].append(opened := self._make_table())
        else:
            opened = self._get_or_add_table(table, name, origins)
            if origins.get(id(opened)) is not _Origin.PARENT_OF_HEADER:
                raise self._make_duplicate_error(name, offset)
            origins[id(opened)] = _Origin.HEADER
        return opened, len(parents) + 1

    def _parse_pair(self, table: dict[str, Any], origins: _Origins, depth: int) -> None:
        *parents, (name, offset) = self._parse_key(depth)
        self._expect("=")
        self._read(_SPACE)
        for parent, parent_offset in parents:
            table = self._get_or_add_table(table, parent, origins)
            if origins.get(id(table)) not in {_Origin.PARENT_OF_HEADER, _Origin.DOTTED_KEY}:
                raise self._make_duplicate_error(parent, parent_offset)
            origins[id(table)] = _Origin.DOTTED_KEY
        if name in table:
            raise self._make_duplicate_error(name, offset)
        table[name] = self._parse_value(depth + len(parents) + 1)

    def _get_or_add_table(self, table: dict[str, Any], name: str, origins: _Origins) -> Any:
        if name not in table:
            table[name] = self._make_table()
            origins[id(table[name])] = _Origin.PARENT_OF_HEADER
        return table[name]

    def _make_table(self) -> dict[str, Any]:
        self._tables += 1
        if self._tables > MAX_TOML_TABLES:
            excess = f"too many tables (the limit is {MAX_TOML_TABLES:,})"
            raise make_limit_error(self._text, self._position, excess)
        return {}

    def _parse_key(self, depth: int) -> list[tuple[str, int]]:
        """Return the name and offset of each part of a dotted key."""
        parts: list[tuple[str, int]] = []
        while not parts or self._accept("."):
            self._read(_SPACE)
            offset = self._position
            self._check_depth(depth + len(parts))
            parts.append((self._read(_BARE_KEY) or self._parse_string(('"', "'")), offset))
            self._read(_SPACE)
        return parts

    def _parse_value(self, depth: int) -> Any:
        offset = self._position
        if token := self._read(_UNQUOTED_VALUE):
            if len(token) > MAX_NUMBER_LENGTH:
                excess = f"the unquoted value is too long (the limit is {MAX_NUMBER_LENGTH:,} characters)"
                raise make_limit_error(self._text, offset, excess)
            return int(token) if _SIMPLE_INTEGER.fullmatch(token) else self._decode(offset)
        if self._accept("["):
            return self._parse_array(depth)
        if self._accept("{"):
            return self._parse_inline_table(depth)
        return self._parse_string(_ESCAPE_OR_END)

    def _parse_array(self, depth: int) -> list[Any]:
        self._check_depth(depth)
        items = []
        while self._skip_blank_lines() not in {"]", ""}:
            item = self._parse_value(depth + 1)
            if self._keeps_items:
                items.append(item)
            self._skip_blank_lines()
            if not self._accept(","):
                break
        self._expect("]")
        return items

    def _parse_inline_table(self, depth: int) -> dict[str, Any]:
        table = self._make_table()
        # These origins are discarded at the closing brace, because nothing can extend an inline table.
        origins: _Origins = {}
        self._read(_SPACE)
        while not self._accept("}"):
            if table:
                self._expect(",")
            self._parse_pair(table, origins, depth)
            self._read(_SPACE)
        return table

    def _parse_string(self, allowed_quotes: Iterable[str]) -> str:
        offset = self._position
        if simple := _SIMPLE_STRING.match(self._text, offset):
            self._position = simple.end()
            return simple[0][1:-1]
        quote = next(filter(self._accept, allowed_quotes), None)
        if quote is not None:
            for found in _ESCAPE_OR_END[quote].finditer(self._text, self._position):
                if found[1]:
                    self._position = found.end()
                    return str(self._decode(offset))
        raise make_syntax_error(self._text, offset, "TOML")

    def _decode(self, offset: int) -> Any:
        """Decode the scalar between ``offset`` and the current position."""
        try:
            return tomllib.loads(_ASSIGNMENT + self._text[offset : self._position])["v"]
        except ValueError as error:
            if found := _ERROR_POSITION.search(str(error)):
                line_start = offset - len(_ASSIGNMENT)
                for _ in range(int(found[1]) - 1):
                    line_start = self._text.index("\n", max(offset, line_start)) + 1
                offset = line_start + int(found[2]) - 1
            raise make_syntax_error(self._text, offset, "TOML") from None

    def _check_depth(self, depth: int) -> None:
        if depth >= MAX_TOML_DEPTH:
            raise make_depth_error(self._text, self._position, MAX_TOML_DEPTH)

    def _skip_blank_lines(self) -> str:
        """Skip whitespace and comments. Return the next character, or an empty string at the end."""
        self._read(_BLANK)
        while self._read(_COMMENT):
            self._read(_BLANK)
        return self._text[self._position : self._position + 1]

    def _read(self, pattern: re.Pattern[str]) -> str:
        found = pattern.match(self._text, self._position)
        token = found[0] if found is not None else ""
        self._position += len(token)
        return token

    def _accept(self, token: str) -> bool:
        is_next = self._text.startswith(token, self._position)
        if is_next:
            self._position += len(token)
        return is_next

    def _expect(self, token: str) -> None:
        if not self._accept(token):
            raise make_syntax_error(self._text, self._position, "TOML")

    def _make_duplicate_error(self, name: str, offset: int) -> ContentError:
        return make_syntax_error(self._text, offset, "TOML", describe_duplicate(name))

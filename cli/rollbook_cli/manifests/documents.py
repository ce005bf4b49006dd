"""Parses JSON manifests, and defines what the JSON and YAML parsers have in common.

Both parsers record the line number of every field, so that validation errors can point to the right line.
They also reject duplicate keys, which the underlying libraries would silently overwrite.
"""

import dataclasses
import json
import math
import re
from typing import Any, Final, NamedTuple

from rollbook.parsers.findings import MAX_MANIFEST_DEPTH

_MAX_FIELD_LENGTH: Final = 512
"""Longer paths are truncated. Otherwise, a long key would be copied into the path of every value below it."""

_MAX_INTEGER_LENGTH: Final = 100

_JSON_TOKEN: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|[\[\]{},]|[^\s\[\]{},:"]+')


class DocumentError(Exception):
    """A file is not well-formed."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(reason)
        self.line = line
        self.reason = reason


class Document(NamedTuple):
    """A parsed manifest.

    Attributes:
        lines: the line number of each field, such as ``{"spec.port": 7}``.
        path: the position of the manifest within a ``List``, such as ``items[3]``.
    """

    value: Any
    lines: dict[str, int]
    path: str = ""

    def find_line(self, field: str = "") -> int:
        """Return the line number of a field, or of its closest ancestor if the field is missing."""
        field = join_field(self.path, field) if field else self.path
        while field and field not in self.lines:
            field = field[: max(field.rfind("."), field.rfind("["), 0)]
        return self.lines.get(field, 1)


def join_field(parent: str, key: str) -> str:
    return (f"{parent}.{key}" if parent else key)[:_MAX_FIELD_LENGTH]


def make_duplicate_error(field: str, *, line: int, first_line: int) -> DocumentError:
    return DocumentError(line, f"duplicate key {field} (first defined at line {first_line})")


def parse_json(text: str) -> Document:
    """Parse a JSON file.

    Raises:
        JSONDecodeError: the text is not JSON.
        DocumentError: the text has a duplicate key or is nested too deeply.
    """
    try:
        value = json.loads(text, parse_int=_parse_integer)
    except RecursionError:
        value = None  # The scan below reports the line at which the limit is exceeded.
    return Document(value, _scan_json(text))


def _parse_integer(text: str) -> float:
    # The error from int() for very long input has no position. Return infinity instead, which validation
    # rejects with an error that names the field.
    return int(text) if len(text) <= _MAX_INTEGER_LENGTH else math.inf


@dataclasses.dataclass(slots=True)
class _Container:
    """An array or object that is being scanned. ``key`` is ``None`` until the next key has been read."""

    path: str
    is_object: bool
    key_lines: dict[str, int] = dataclasses.field(default_factory=dict)
    key: str | None = None
    index: int = 0

    @property
    def item_path(self) -> str:
        return f"{self.path}[{self.index}]" if self.key is None else join_field(self.path, self.key)


def _scan_json(text: str) -> dict[str, int]:
    """Return the line number of each field in well-formed JSON, which the ``json`` module does not report."""
    lines: dict[str, int] = {}
    stack: list[_Container] = []
    line, position = 1, 0
    for token in _JSON_TOKEN.finditer(text):
        line += text.count("\n", position, token.start())
        position, first = token.end(), text[token.start()]
        parent = stack[-1] if stack else None
        if first in "]}":
            stack.pop()
        elif parent is not None and first == ",":
            parent.key, parent.index = None, parent.index + 1
        elif parent is not None and parent.is_object and parent.key is None:
            key = parent.key = json.loads(token[0])
            if key in parent.key_lines:
                raise make_duplicate_error(parent.item_path, line=line, first_line=parent.key_lines[key])
            lines[parent.item_path] = parent.key_lines[key] = line
        else:
            path = "" if parent is None else parent.item_path
            lines.setdefault(path, line)
            if first in "[{":
                stack.append(_Container(path, is_object=first == "{"))
            if len(stack) > MAX_MANIFEST_DEPTH:
                raise DocumentError(
                    line, f"invalid JSON: nested too deeply (the limit is {MAX_MANIFEST_DEPTH} levels)"
                )
    return lines

"""One kind of tree for YAML, JSON and properties, which records the position of every key and value.

Each reader adds the root of every document to a list, and yields the nodes as it creates them. The caller can
therefore stop at a limit, and can use the nodes that precede a syntax error.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from rollbook.parsers.findings import ContentError, make_depth_error
from rollbook.parsers.properties_parser import read_entries
from rollbook_common.configs.json_syntax import check_json

KEYED_TYPES: Final = frozenset({"json", "properties", "yaml"})
SCALAR: Final = "scalar"
MAPPING: Final = "mapping"
LIST: Final = "list"

MAX_KEY_DEPTH: Final = 100
MAY_BE_CONVERTED: Final = re.compile(
    r"(?i)[\d+.~-][\da-fx_:.+-]*|[+-]?\.(?:inf|nan)|<<|null|true|false|yes|no|on|off"
)
"""Matches every unquoted YAML scalar that Spring converts to another type, such as ``010`` or ``on``.

The pattern is approximate, so it also matches a few scalars that remain strings.
"""

_JSON_TOKEN: Final = re.compile(r'("(?:[^"\\]++|\\.)*+")(\s*+:)?|[\[\]{}]|[^\s,\[\]{}]++')
_PROPERTY_KEY: Final = re.compile(r"((?:[^=:\s\\]|\\.)*+)[ \t\f]*+[=:]?[ \t\f]*+", re.DOTALL)


@dataclass(slots=True, eq=False, repr=False)
class Node:
    """A value as it is written, between the offsets ``start`` and ``end``.

    Attributes:
        is_typed: Whether applications read the scalar as something other than its text. For example, ``010``
            is the number 8 in YAML, and is therefore different from ``"010"``.
        is_flow: Whether the node is in brackets, as all JSON is.
        key_start: Where the node's key starts. In a list, the dash of an item counts as its key.
        inherited: The entries that a YAML merge key (``<<``) adds to this mapping.
        anchor: The node that this YAML alias refers to.
    """

    kind: str
    start: int
    end: int
    value: str = ""
    is_typed: bool = False
    is_flow: bool = False
    is_merge: bool = False
    key: str = ""
    key_start: int = 0
    key_end: int = 0
    children: list[Node] = field(default_factory=list)
    inherited: tuple[Node, ...] = ()
    anchor: Node | None = None

    @property
    def resolved(self) -> Node:
        return self.anchor or self

    def list_entries(self) -> list[Node]:
        """Return the children that define keys, including inherited keys."""
        return [*self.inherited, *(child for child in self.children if not child.is_merge)]


def read_properties(text: str, documents: list[Node]) -> Iterator[Node]:
    number = -1
    for entry in read_entries(text):
        if entry.document != number:
            number = entry.document
            documents.append(Node(MAPPING, entry.start, entry.start))
        end = entry.end - (text[entry.end - 1] == "\n")
        written: Any = _PROPERTY_KEY.match(text, entry.start, end)
        node = Node(SCALAR, written.end(), end, entry.value, key=entry.key)
        node.key_start, node.key_end = written.span(1)
        documents[-1].children.append(node)
        documents[-1].end = end
        yield node


def read_json(text: str, documents: list[Node]) -> Iterator[Node]:
    try:
        for _ in check_json(text):
            pass  # Only the error for invalid syntax matters here, not the warnings.
    except ContentError as error:
        line, column, _ = error.finding
        if not text.split("\n")[line - 1].startswith(("//", "/*"), column - 1):
            raise
        reason = "the keys of JSON with comments cannot be read; edit the text instead"
        raise ContentError(error.finding._replace(message=reason)) from None
    opened, key = [Node(LIST, 0, 0, children=documents)], None
    for token in _JSON_TOKEN.finditer(text):
        if token[2]:
            key = token
        elif token[0] in {"]", "}"}:
            opened.pop().end = token.end()
        else:
            node = Node({"{": MAPPING, "[": LIST}.get(token[0], SCALAR), *token.span(), is_flow=True)
            node.key_start = node.key_end = node.start
            if key is not None:
                node.key, (node.key_start, node.key_end), key = json.loads(key[1]), key.span(1), None
            opened[-1].children.append(node)
            if node.kind == SCALAR:
                node.value, node.is_typed = json.loads(token[1]) if token[1] else token[0], not token[1]
            else:
                open_collection(text, opened, node)
            yield node


def open_collection(text: str, opened: list[Node], collection: Node) -> None:
    if len(opened) > MAX_KEY_DEPTH:
        raise make_depth_error(text, collection.start, MAX_KEY_DEPTH)
    opened.append(collection)

"""Parses YAML manifests.

Manifests are often written by hand, so errors explain common mistakes such as tabs and non-breaking spaces.
An export can also be hundreds of megabytes long, so the much faster libyaml is used where it is available.
"""

from __future__ import annotations

import contextlib
import re
from typing import Any, Final

import yaml
from yaml.composer import Composer
from yaml.constructor import SafeConstructor
from yaml.resolver import Resolver

from rollbook_cli.manifests.documents import (
    MAX_DEPTH,
    TOO_DEEP,
    Document,
    DocumentError,
    join_field,
    make_duplicate_error,
)

MAX_ALIASED_VALUES: Final = 1_000_000
"""Maximum number of values that the aliases in a file expand to. Nested aliases grow exponentially."""

_CHARACTERS_PER_VALUE: Final = 1000
"""A long string counts as several values, because it takes longer to validate."""

_NON_BREAKING_SPACE: Final = re.compile(r"[ -]*\xa0|[^:]*:\xa0")
"""Matches a non-breaking space in the indentation or after a key, where YAML requires a regular space."""


class _Loader(Composer, SafeConstructor, Resolver):
    """Builds values from a parser's events, with limits on nesting and aliases.

    Nodes are composed in Python even if the events come from libyaml, because its composer overflows the C
    stack on deeply nested input.
    """

    def __init__(self, parser: Any) -> None:
        Composer.__init__(self)
        SafeConstructor.__init__(self)
        Resolver.__init__(self)
        self.check_event = parser.check_event
        self.peek_event = parser.peek_event
        self.get_event = parser.get_event
        self._depth = self._values = self._aliased_values = 0
        self._anchor_sizes: dict[str, int] = {}

    def compose_node(self, parent: Any, index: Any) -> Any:
        event = self.peek_event()
        line, before = event.start_mark.line + 1, self._values
        if isinstance(event, yaml.AliasEvent):
            node = super().compose_node(parent, index)
            self._count_alias(str(event.anchor), line)
            return node
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise DocumentError(line, f"invalid YAML: {TOO_DEEP}")
        self._anchor_sizes.pop(event.anchor, None)
        self._values += 1 + len(getattr(event, "value", "")) // _CHARACTERS_PER_VALUE
        node = super().compose_node(parent, index)
        self._depth -= 1
        if event.anchor is not None:
            self._anchor_sizes[event.anchor] = self._values - before
        return node

    def _count_alias(self, anchor: str, line: int) -> None:
        size = self._anchor_sizes.get(anchor)
        if size is None:
            raise DocumentError(line, f"invalid YAML: the alias *{anchor} must not be inside its own anchor")
        self._values += size
        self._aliased_values += size
        if self._aliased_values > MAX_ALIASED_VALUES:
            raise DocumentError(
                line, f"invalid YAML: aliases must not expand to more than {MAX_ALIASED_VALUES:,} values"
            )

    def construct_object(self, node: Any, deep: bool = False) -> Any:  # noqa: FBT001, FBT002  # PyYAML's signature
        if node.tag == "tag:yaml.org,2002:value":
            return node.value  # YAML 1.1 reserves "=", but Kubernetes reads it as a string.
        try:
            return super().construct_object(node, deep)
        except (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError):
            # PyYAML does not validate values such as `2024-13-45` or `!!bool maybe` before converting them.
            raise DocumentError(
                node.start_mark.line + 1,
                f"invalid YAML: the value is not a valid {node.tag.rpartition(':')[2]}; if it is meant to "
                "be a string, put it in quotes",
            ) from None


def parse_yaml(text: str) -> list[Document]:
    """Parse all the documents in a YAML file.

    Raises:
        DocumentError: the text is not valid YAML, has a duplicate key, or exceeds a limit.
    """
    if yaml.__with_libyaml__:
        # If libyaml fails, retry with the Python parser so that errors are the same on every installation.
        with contextlib.suppress(yaml.YAMLError, ValueError):
            return _load_documents(yaml.CSafeLoader(text))
    parser = None
    try:
        parser = yaml.SafeLoader(text)
        return _load_documents(parser)
    except yaml.reader.ReaderError as error:
        raise DocumentError(
            text.count("\n", 0, error.position) + 1,
            f"invalid YAML: found the unprintable character U+{error.character:04X}; remove it, or write it "
            f'as an escape sequence in double quotes, as in "\\u{error.character:04X}"',
        ) from None
    except yaml.MarkedYAMLError as error:
        raise _explain_error(error, text) from None
    except (OverflowError, ValueError):
        raise DocumentError(
            parser.line + 1 if parser is not None else 1,
            "invalid YAML: an escape sequence or version number is out of range",
        ) from None


def _load_documents(parser: Any) -> list[Document]:
    loader, documents = _Loader(parser), []
    while loader.check_node():
        node = loader.get_node()
        lines: dict[str, int] = {}
        _collect_lines(node, "", lines, set())
        documents.append(Document(loader.construct_document(node), lines))
    return documents


def _collect_lines(node: Any, path: str, lines: dict[str, int], visited: set[int]) -> None:
    if id(node) in visited:
        return  # This is an alias, so errors are reported at the key that refers to it.
    visited.add(id(node))
    lines.setdefault(path, node.start_mark.line + 1)
    if node.id == "sequence":
        for n, item in enumerate(node.value):
            _collect_lines(item, f"{path}[{n}]", lines, visited)
    if node.id == "mapping":
        key_lines: dict[str, int] = {}
        for key, value in node.value:
            line = key.start_mark.line + 1
            if key.id != "scalar":
                raise DocumentError(
                    line, "invalid YAML: a key must be a string; put values such as {{ name }} in quotes"
                )
            field = join_field(path, key.value)
            if key.value in key_lines:
                raise make_duplicate_error(field, line=line, first_line=key_lines[key.value])
            lines[field] = key_lines[key.value] = line
            _collect_lines(value, field, lines, visited)


def _explain_error(error: yaml.MarkedYAMLError, text: str) -> DocumentError:
    mark = error.problem_mark or error.context_mark
    number = mark.line + 1 if mark is not None else 1
    lines = text.split("\n", number)[:number]
    line = lines[-1]
    if "\t" in line[: len(line) - len(line.lstrip())] or "'\\t'" in str(error.problem):
        return DocumentError(number, "invalid YAML: found a tab character; indent with spaces instead")
    if found := [n for n, each in enumerate(lines, 1) if _NON_BREAKING_SPACE.match(each)]:
        return DocumentError(
            found[-1],
            "invalid YAML: found a non-breaking space, possibly copied from a web page; replace it with a "
            "regular space",
        )
    return DocumentError(number, f"invalid YAML: {error.problem}")

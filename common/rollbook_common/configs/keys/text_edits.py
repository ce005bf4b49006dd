"""Replaces, removes and inserts values in the text of a configuration, and leaves every other byte alone.

Values are copied verbatim from the source, apart from indentation. This module does not have to handle
every construct, because `promotion` parses the result and discards it if it is not what was intended.
"""

import bisect
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from rollbook_common.configs.keys.model import Key, KeyedContent, Path
from rollbook_common.configs.keys.syntax_tree import LIST, MAY_BE_CONVERTED, SCALAR, Node

type NewEntries = dict[tuple[int, str], "Node | NewEntries"]
"""The entries to add to a collection, by position and key. A nested dictionary is a new mapping."""

_INDENT: Final = re.compile(r"[ \t]*+(?:- ++)*+")
_FIRST_INDENT: Final = re.compile(r"^([ \t]+)[^\s#]", re.MULTILINE)
_PLAIN_IN_FLOW: Final = re.compile(r"""".*"|'.*'|[\w./~+-][\w./~+ -]*""")
_INDEX: Final = re.compile(r"(?<=\[)\d{1,9}(?=\])")
_UNPRINTABLE: Final = re.compile(r"[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")
GARBLED_IN_PROPERTIES: Final = re.compile(r"[^\x00-\x7f\S]")
"""Matches non-ASCII whitespace, such as U+3000, which is garbled in properties unless it is escaped.

Spring Boot reads properties as Latin-1. Spring Cloud Alibaba first escapes other non-ASCII characters, but it
skips whitespace.
"""
NON_ASCII: Final = re.compile(r"[^\x00-\x7f]")
"""Matches the characters that Spring Boot garbles if it reads properties itself, as from a mounted file."""


class Splice(NamedTuple):
    start: int
    end: int
    text: str


@dataclass
class Edits:
    """The planned changes to the nodes of the target.

    Attributes:
        replaced: The source node whose value each target node receives.
        prunable: The collections that are removed if they become empty.
        new_documents: The first lines of each document that has to be appended.
    """

    replaced: dict[Node, Node] = field(default_factory=dict)
    removed: set[Node] = field(default_factory=set)
    prunable: set[Node] = field(default_factory=set)
    added: dict[Node, NewEntries] = field(default_factory=dict)
    new_documents: dict[Node, str] = field(default_factory=dict)


class TextEditor:
    def __init__(self, source_text: str, target: KeyedContent, edits: Edits) -> None:
        self._source = source_text
        self._target = target
        self._edits = edits
        # Every line ends with a line feed while the text is edited.
        self._text = target.text.removesuffix("\n") + "\n" if target.text else ""
        first_indent = _FIRST_INDENT.search(self._text)
        self._step = first_indent[1] if first_indent else "  "

    def edit_tree(self) -> bytes:
        splices = [splice for root in self._target.documents for splice in self._edit_collection(root)]
        for root, heading in self._edits.new_documents.items():
            splices += [Splice(root.start, root.end, heading), *self._edit_collection(root)]
        return self._apply(splices)

    def edit_properties(self, trees: dict[Node, Key], original: set[Node]) -> bytes:
        """Return the edited properties.

        Args:
            trees: The intended keys of each profile, by the document that receives the profile's new keys.
            original: The nodes that the target had before the edit.
        """
        text = self._text
        splices = [Splice(*self._find_lines(old.key_start, old.end), "") for old in self._edits.removed]
        for old, new in self._edits.replaced.items():
            separator = "=" if old.start == old.key_end else ""
            splices.append(Splice(old.start, old.end, separator + self._source[new.start : new.end]))
        for root, tree in trees.items():
            splices.append(Splice(len(text), len(text), self._edits.new_documents.get(root, "")))
            last_of_prefix: dict[str | int, Node] = {}
            for path, key in tree.iter_values():
                node = key.node
                assert node is not None  # noqa: S101  # every key with a value has a node
                if node in original:
                    last_of_prefix[path[0]] = node
                    name = text[node.key_start : node.key_end]
                    splices.append(Splice(node.key_start, node.key_end, _renumber(name, path)))
                else:
                    at = self._find_lines(0, last_of_prefix.get(path[0], root).end)[1]
                    name = _renumber(self._source[node.key_start : node.key_end], path)
                    splices.append(Splice(at, at, f"{name}{self._source[node.key_end : node.end]}\n"))
        return self._apply(splices)

    def _apply(self, splices: list[Splice]) -> bytes:
        """Apply the splices to the original content, keeping its byte order mark and its line endings."""
        original = self._target.content.decode()
        endings = re.findall(r"\r\n?|\n", original) or ["\n"]
        ending = max(dict.fromkeys(endings), key=endings.count)
        is_unterminated = self._text != self._target.text
        original += ending * is_unterminated
        # Each CRLF and a byte order mark make the original one character longer than the normalized text.
        mark = original.startswith("\ufeff")
        crlfs = [found.start() - n - mark for n, found in enumerate(re.finditer("\r\n", original))]
        parts, position = [], 0
        # Two keys that share a YAML anchor or a document can produce the same splice.
        unique = dict.fromkeys(splice for splice in splices if splice.start < splice.end)
        for splice in sorted([*(s for s in splices if s.start == s.end), *unique], key=lambda s: s[:2]):
            start, end = (offset + mark + bisect.bisect_left(crlfs, offset) for offset in splice[:2])
            parts += [original[position:start], splice.text.replace("\n", ending)]
            position = max(position, end)
        edited = "".join(parts) + original[position:]
        return (re.sub(r"(?:\r\n?|\n)\Z", "", edited) if is_unterminated else edited).encode()

    # --- collections -----------------------------------------------------------------------------------

    def _edit_collection(self, node: Node) -> Iterator[Splice]:
        # Inner collections come first, because their new lines precede the outer ones at the same offset.
        for child in node.children:
            if child in self._edits.replaced:
                yield from self._replace(child, node)
            elif child.kind != SCALAR and not (child.is_flow and self._is_gone(child)):
                yield from self._edit_collection(child)
        yield from self._edit_flow(node) if node.is_flow else self._edit_block(node)

    def _is_gone(self, node: Node) -> bool:
        return node in self._edits.removed or (node in self._edits.prunable and self._becomes_empty(node))

    def _becomes_empty(self, node: Node) -> bool:
        return (
            bool(node.children) and node not in self._edits.added and all(map(self._is_gone, node.children))
        )

    def _edit_block(self, node: Node) -> Iterator[Splice]:
        text, children = self._text, node.children
        for (position, key), value in self._edits.added.get(node, {}).items():
            indent = _find_indent(text, children[0].key_start) if children else ""
            entry = self._format_entry(key, value, node, indent)
            if position or not children:
                at = self._find_lines(0, children[position - 1].end if children else node.end)[1]
            else:
                at = self._skip_comments_above(children[0].key_start)
            yield Splice(at, at, f"{indent}{entry}\n")
        for child in children:
            if self._is_gone(child):
                # The entries of a pruned collection are removed one by one, which keeps the comments.
                end = child.end if child in self._edits.removed or child.is_flow else child.key_end
                start, end = self._find_lines(child.key_start, end)
                shares_line = bool(text[start : child.key_start].strip())  # as in "- id: a"
                yield Splice(child.key_start - 1, end - 1, "") if shares_line else Splice(start, end, "")
            elif self._becomes_empty(child) and not child.is_flow:
                at = child.key_end + (node.kind != LIST)
                yield Splice(at, at, " []" if child.kind == LIST else " {}")

    def _edit_flow(self, node: Node) -> Iterator[Splice]:
        added, children = self._edits.added.get(node, {}), node.children
        gone = [self._is_gone(child) for child in children]
        if not added and not any(gone):
            return
        indent = _find_indent(self._text, children[0].key_start if children else node.start)
        is_multiline = bool(children) and "\n" in self._text[node.start : children[0].key_start]
        comma = f",\n{indent}" if is_multiline else ", "
        entries = [(at, self._format_entry(key, value, node, indent)) for (at, key), value in added.items()]
        if all(gone):
            span = (children[0].key_start, children[-1].end) if children else (node.end - 1, node.end - 1)
            yield Splice(*span, comma.join(entry for _, entry in sorted(entries, key=lambda e: e[0])))
            return
        # Each entry is inserted or removed together with one comma. An entry that precedes the first
        # surviving entry takes the comma after it. Any other entry takes the comma before it.
        first = gone.index(False)
        for position, entry in entries:
            at = children[position].key_start if position <= first else children[position - 1].end
            yield Splice(at, at, entry + comma if position <= first else comma + entry)
        for index, child in enumerate(children):
            if gone[index] and index < first:
                yield Splice(child.key_start, children[index + 1].key_start, "")
            elif gone[index]:
                yield Splice(children[index - 1].end, child.end, "")

    # --- values ----------------------------------------------------------------------------------------

    def _replace(self, node: Node, parent: Node) -> Iterator[Splice]:
        new = self._edits.replaced[node]
        separator, value = self._format_value(new, parent, _find_indent(self._text, node.key_start))
        keeps_separator = node.is_flow or (node.kind == SCALAR and separator.endswith(" "))
        if keeps_separator and node.start < node.end and value:
            start, separator = node.start, ""
        else:
            start = node.key_end
        first, newline, rest = value.partition("\n")
        if parent.is_flow or not newline or first.startswith(("'", '"')):
            yield Splice(start, node.end, separator + value)
        else:
            # A comment after the old value stays on the key's line, where it cannot become part of a block.
            line_end = self._text.index("\n", node.end)
            yield Splice(
                start, line_end, separator + first + self._text[node.end : line_end] + newline + rest
            )

    def _format_entry(self, key: str, value: Node | NewEntries, parent: Node, indent: str) -> str:
        """Return a new entry of a collection, without the indentation of its first line."""
        if isinstance(value, Node):
            if parent.kind == LIST:
                key = "" if parent.is_flow else "-"
            return key + "".join(self._format_value(value, parent, indent))
        inner = indent + self._step
        entries = [self._format_entry(name, each, parent, inner) for (_, name), each in value.items()]
        if not parent.is_flow:
            return f"{key}:" + "".join(f"\n{inner}{entry}" for entry in entries)
        if "\n" in self._text[parent.start : parent.end]:
            return f"{key}: {{" + ",".join(f"\n{inner}{entry}" for entry in entries) + f"\n{indent}}}"
        return f"{key}: {{{', '.join(entries)}}}"

    def _format_value(self, node: Node, parent: Node, indent: str) -> tuple[str, str]:
        """Return the text between a key and a value of the source, and the value itself."""
        separator = ": " if parent.kind != LIST else "" if parent.is_flow else " "
        value = node.resolved
        is_block = value.kind != SCALAR and not value.is_flow
        text, old_indent = self._source[value.start : value.end], _find_indent(self._source, value.key_start)
        if (parent.is_flow and not (value.is_flow and text)) or (is_block and node.anchor is not None):
            return separator, self._format_flow(value)
        if is_block:
            # Copy a block collection from the end of its key, so that the text includes the line break after
            # the colon. In a list item such as "- id: a", the text starts with the first key instead.
            separator, text = separator.strip(), self._source[value.key_end : value.end].removeprefix(":")
            if separator and not value.key:
                text = f"\n{old_indent} {text}"
        first, *lines = text.split("\n")
        indented = (indent + line.removeprefix(old_indent) if line else "" for line in lines)
        return separator if text else separator.rstrip(), "\n".join([first, *indented])

    def _format_flow(self, node: Node) -> str:
        """Convert a YAML value to the style that is required inside brackets."""
        if node.kind == SCALAR:
            text = self._source[node.start : node.end]
            return text if _PLAIN_IN_FLOW.fullmatch(text) else quote(node.value)
        if node.kind == LIST:
            return f"[{', '.join(self._format_flow(item.resolved) for item in node.children)}]"
        keys = {e: format_key(e.key, self._source[e.key_start : e.key_end]) for e in node.list_entries()}
        entries = (f"{key}: {self._format_flow(entry.resolved)}" for entry, key in keys.items())
        return f"{{{', '.join(entries)}}}"

    # --- lines -----------------------------------------------------------------------------------------

    def _find_lines(self, start: int, end: int) -> tuple[int, int]:
        """Extend a span to whole lines, including the final line feed."""
        return self._text.rfind("\n", 0, start) + 1, self._text.find("\n", end) + 1 or len(self._text)

    def _skip_comments_above(self, offset: int) -> int:
        """Return the start of an entry's line, or of the comments that describe the entry."""
        start = self._find_lines(offset, offset)[0]
        while start:
            above = self._find_lines(start - 1, start - 1)[0]
            if not self._text[above:start].lstrip().startswith("#"):
                break
            start = above
        return start


def quote(text: str) -> str:
    """Return a string in double quotes, which is valid in both JSON and YAML."""
    return escape(_UNPRINTABLE, json.dumps(text, ensure_ascii=False))


def escape(characters: re.Pattern[str], text: str) -> str:
    return characters.sub(lambda found: json.dumps(found[0])[1:-1], text)


def format_key(name: str, written: str = "") -> str:
    """Return a YAML key, in quotes if it needs them. ``written`` is the key's text in the source."""
    if MAY_BE_CONVERTED.fullmatch(name):
        # Without quotes, Spring reads the key `on` as `[true]` and `010` as `[8]`. Leave such a key unquoted
        # only if it is unquoted in the source. Compare only the last word, because a tag can precede the key,
        # as in `!!str on`.
        return written if written.split()[-1:] == [name] else quote(name)
    return name if re.fullmatch(r"\w[\w./-]*(?:\[\d+\][\w./-]*)*", name) else quote(name)


def _find_indent(text: str, offset: int) -> str:
    """Return the indentation of the entry at an offset. The dashes before it count as spaces."""
    found = _INDENT.match(text, text.rfind("\n", 0, offset) + 1, offset)
    return found[0].replace("-", " ") if found else ""


def _renumber(name: str, path: Path) -> str:
    """Update the list indexes in the name of a property, because Spring does not allow gaps between them."""
    indexes = (str(part) for part in path if isinstance(part, int))
    return _INDEX.sub(lambda found: next(indexes, found[0]), name)

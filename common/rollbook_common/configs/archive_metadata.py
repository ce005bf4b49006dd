"""Reads and writes the ``.metadata.yml`` file of a Nacos export.

Nacos only ever writes a list of flat mappings to this file. This module handles just that subset of YAML, so
that the SDK does not have to depend on a YAML library. It reports anything outside the subset instead of
guessing, and it holds only one mapping in memory at a time.
"""

from __future__ import annotations

import base64
import codecs
import io
import json
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook_common.files.text_encoding import BYTE_ORDER_MARK, detect_encoding

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    FaultHandler = Callable[[str], None]
    """Receives a description of invalid input. Parsing continues unless the handler raises an exception."""

MAX_VALUE_LENGTH: Final = 256 * 1024
"""Maximum length of a line or value. The longest schema fits even if all of its characters are escaped."""
_MAX_VALUE_LINES: Final = 40_000
_MAX_FIELDS: Final = 32

_FIELD: Final = re.compile(r"""( *+(?:- ++)?)(["']?)([A-Za-z][\w-]{0,63})\2 *+:(?:[ \t]++(.*)|)""")
# Blank lines, comments, document markers, and the class name that SnakeYAML can put first.
_IGNORED_LINE: Final = re.compile(r"(?:---|\.\.\.|!![\w.$]++|%YAML [\d.]++)?\s*+(?:#.*)?")
_LIST_START: Final = re.compile(r"""(["']?)metadata\1 *+:\s*+(?:\[ *\]|null|~)?\s*+(?:#.*)?""")
_ITEM_START: Final = re.compile(r" *+-\s*+")
_SINGLE_QUOTED: Final = re.compile(r"'((?:[^']++|'')*+)'\s*+(?:#.*)?", re.DOTALL)
_DOUBLE_QUOTED: Final = re.compile(r'"((?:[^"\\]++|\\.)*+)"\s*+(?:#.*)?', re.DOTALL)
_NOT_A_STRING: Final = re.compile(r"[\[{&*!]|- ")
_BINARY_TAG: Final = "!!binary"

_PLAIN_TEXT: Final = re.compile(r"[A-Za-z][0-9A-Za-z_./-]*")
# Unless they are quoted, YAML reads these words as booleans or null.
_RESERVED_WORDS: Final = frozenset(["y", "n", "yes", "no", "on", "off", "true", "false", "null"])
# JSON leaves these characters unescaped, but YAML either forbids them or treats them as line breaks.
_NOT_PRINTABLE: Final = re.compile("[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")

_ESCAPE: Final = re.compile(r"\\(x[0-9A-Fa-f]{2}|u[0-9A-Fa-f]{4}|U[0-9A-Fa-f]{8}|.)", re.DOTALL)
_ESCAPED_CHARACTERS: Final = {
    "0": "\0",
    "a": "\a",
    "b": "\b",
    "t": "\t",
    "n": "\n",
    "v": "\v",
    "f": "\f",
    "r": "\r",
    "e": "\x1b",
    "N": "\x85",
    "_": "\xa0",
    "L": "\u2028",
    "P": "\u2029",
}
_BLOCK_SCALAR: Final = re.compile(r"([|>])([1-9]?)([+-]?)([1-9]?) *(?:#.*)?")


class _Field(NamedTuple):
    line_number: int
    starts_item: bool
    name: str
    lines: list[str]


def format_metadata(items: Iterable[dict[str, str]]) -> str:
    return "".join(iter_metadata_text(items))


def iter_metadata_text(items: Iterable[dict[str, str]]) -> Iterator[str]:
    """Yield the content of a metadata file, one mapping at a time."""
    heading = "metadata:\n"
    for item in items:
        fields = [f"{name}: {_format_text(value)}" for name, value in item.items()]
        yield heading + "- " + "\n  ".join(fields) + "\n"
        heading = ""
    if heading:
        yield "metadata: []\n"


def _format_text(text: str) -> str:
    if not text:
        return "''"
    if _PLAIN_TEXT.fullmatch(text) and text.lower() not in _RESERVED_WORDS:
        return text
    return _NOT_PRINTABLE.sub(lambda m: f"\\u{ord(m[0]):04x}", json.dumps(text, ensure_ascii=False))


def parse_metadata(data: bytes) -> list[dict[str, str]]:
    """Return the mappings that can be read from a metadata file, ignoring anything invalid."""
    return list(iter_metadata(iter_lines([data], _ignore_fault), _ignore_fault))


def _ignore_fault(_: str) -> None:
    pass


def iter_lines(chunks: Iterable[bytes], on_fault: FaultHandler) -> Iterator[str]:
    """Decode a file in UTF-8, UTF-16 or UTF-32, and yield its lines without their line endings."""
    decoder, rest = None, ""
    for chunk in chunks:
        is_first = decoder is None
        if decoder is None:
            encoding = detect_encoding(chunk)
            decoder = codecs.getincrementaldecoder(encoding)()
            newlines = io.IncrementalNewlineDecoder(decoder, translate=True)
        try:
            text = newlines.decode(chunk)
        except UnicodeDecodeError:
            on_fault(f"it is not valid {encoding.upper()}; save it as UTF-8")
            return
        *lines, rest = (rest + (text.removeprefix(BYTE_ORDER_MARK) if is_first else text)).split("\n")
        yield from lines
        if len(rest) > MAX_VALUE_LENGTH:
            on_fault(f"a line exceeds the limit of {MAX_VALUE_LENGTH} characters")
    if decoder is not None and decoder.getstate()[0]:
        on_fault("it ends in the middle of a character")
    if rest:
        yield rest


def iter_metadata(lines: Iterable[str], on_fault: FaultHandler) -> Iterator[dict[str, str]]:
    """Yield the mappings in a metadata file."""
    item: dict[str, str] | None = None
    for number, starts_item, name, value in _split_fields(lines, on_fault):
        if starts_item:
            if item is not None:
                yield item
            item = {}
        if item is None:
            on_fault(f'line {number} is not part of a list item, which starts with "- "')
        elif name in item:
            on_fault(f"line {number} repeats the key {name}")
        elif len(item) == _MAX_FIELDS:
            on_fault(f"the item at line {number} exceeds the limit of {_MAX_FIELDS} keys")
        else:
            try:
                item[name] = _parse_scalar(value)
            except ValueError:
                on_fault(f"the value of {name} at line {number} is not a valid YAML string")
    if item is not None:
        yield item


def _split_fields(lines: Iterable[str], on_fault: FaultHandler) -> Iterator[_Field]:
    field: _Field | None = None
    indent = length = 0
    follows_dash = False
    for number, line in enumerate(lines, 1):
        # A value continues on all lines that are indented further than its key.
        if field is not None and (not line.strip(" ") or _count_indent(line) > indent):
            field.lines.append(line)
            length += len(line)
            if length > MAX_VALUE_LENGTH or len(field.lines) > _MAX_VALUE_LINES:
                on_fault(
                    f"the value of {field.name} at line {field.line_number} exceeds the limit of "
                    f"{MAX_VALUE_LENGTH} characters or {_MAX_VALUE_LINES} lines"
                )
            continue
        if field is not None:
            yield field
            field = None
        found = _FIELD.fullmatch(line)
        if found is not None and found[1]:
            field = _Field(number, follows_dash or "-" in found[1], found[3], [found[4] or ""])
            indent, length, follows_dash = len(found[1]), len(line), False
        elif _ITEM_START.fullmatch(line):
            follows_dash = True
        elif not (_IGNORED_LINE.fullmatch(line) or _LIST_START.fullmatch(line)):
            on_fault(f'line {number} is not a "key: value" line in the list under "metadata:"')
    if field is not None:
        yield field


def _count_indent(line: str) -> int:
    return len(line) - len(line.lstrip(" "))


def _parse_scalar(lines: Sequence[str]) -> str:
    """Return the string that the lines represent, or raise `ValueError` if they represent anything else."""
    first = lines[0].strip(" ")
    if first.startswith(_BINARY_TAG):
        # SnakeYAML uses this form for strings that contain unprintable characters.
        return base64.b64decode("".join([first.removeprefix(_BINARY_TAG), *lines[1:]])).decode()
    block = _BLOCK_SCALAR.fullmatch(first)
    if block is not None:
        return _parse_block(lines[1:], folded=block[1] == ">", chomping=block[3], indent=block[2] or block[4])
    text = _fold_lines(lines, escapes=first.startswith('"')).strip(" ")
    if quoted := _SINGLE_QUOTED.fullmatch(text):
        return quoted[1].replace("''", "'")
    if quoted := _DOUBLE_QUOTED.fullmatch(text):
        # Java escapes some characters as surrogate pairs. The round trip joins them and rejects lone halves.
        return _ESCAPE.sub(_unescape, quoted[1]).encode("utf-16", "surrogatepass").decode("utf-16")
    if text.startswith(("'", '"')) or _NOT_A_STRING.match(text) or any(map(_FIELD.fullmatch, lines[1:])):
        raise ValueError
    text = re.sub(r"(^| )#.*", "", text).strip(" ")
    return "" if text in {"~", "null"} else text


def _unescape(found: re.Match[str]) -> str:
    code = found[1]
    if len(code) > 1:
        number = int(code[1:], 16)
        return chr(number) if number <= 0x10FFFF else "\ufffd"  # noqa: PLR2004  # highest Unicode code point
    return _ESCAPED_CHARACTERS.get(code, code)


def _fold_lines(lines: Sequence[str], *, escapes: bool = False) -> str:
    """Apply YAML line folding: a single line break becomes a space, and an empty line becomes a newline."""
    parts = [lines[0]]
    ends = 0
    for line in lines[1:]:
        content = line.strip(" ")
        if not content:
            ends += 1
            continue
        if escapes and not ends and _ends_with_escape(parts[-1]):
            parts[-1] = parts[-1][:-1]
        else:
            parts[-1] = parts[-1].rstrip(" ")
            parts.append("\n" * ends or " ")
        parts.append(content)
        ends = 0
    return "".join(parts)


def _ends_with_escape(text: str) -> bool:
    return (len(text) - len(text.rstrip("\\"))) % 2 == 1


def _parse_block(lines: Sequence[str], *, folded: bool, chomping: str, indent: str) -> str:
    filled = [line for line in lines if line.strip(" ")]
    if not filled:
        return "\n" * len(lines) if chomping == "+" else ""
    # An indentation indicator is relative to the mapping, which the "- " prefix indents by two columns.
    width = 2 + int(indent) if indent else _count_indent(filled[0])
    content = [line[width:] for line in lines]
    text = "\n".join(content)
    if folded:
        text = _fold_lines(content)
    stripped = text.rstrip("\n")
    return stripped if chomping == "-" else stripped + "\n" if not chomping else text + "\n"

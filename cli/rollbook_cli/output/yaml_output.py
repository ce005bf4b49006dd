"""A small YAML serializer whose output looks handwritten.

It avoids a dependency on PyYAML, which the CLI needs only for parsing. Multiline strings are written as
literal blocks where possible. Other strings are quoted unless they match a conservative pattern that no
parser can mistake for another type.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

_INDENT: Final = "  "

_PLAIN: Final = re.compile(
    r"[A-Za-z/][A-Za-z0-9_./@-]*"  # names and paths
    r"|[0-9]+(?:\.[0-9]+){3}"  # IPv4 addresses
    r"|[0-9]+(?:\.[0-9]+)?(?:ms|s|m|h)"  # durations
)
_RESERVED: Final = frozenset({"true", "false", "yes", "no", "on", "off", "y", "n", "null"})
"""Words that must be quoted, because YAML 1.1 parses them as Booleans or null."""

_ESCAPES: Final = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\t": "\\t", "\r": "\\r"}


def format_yaml(value: Any) -> str:
    """Serialize nested dictionaries, lists and scalars as a YAML document."""
    # A literal block must be indented under a parent node, so a top-level string cannot use one.
    lines = [_format_scalar(value)] if isinstance(value, str) else _format_lines(value)
    return "\n".join(lines) + "\n"


def _format_lines(value: Any) -> Iterator[str]:
    if isinstance(value, dict) and value:
        for key, item in value.items():
            lines = _format_lines(item)
            is_nested = isinstance(item, (dict, list, tuple)) and item
            yield f"{_format_scalar(str(key))}:" + ("" if is_nested else f" {next(lines)}")
            yield from (_INDENT + line if line else "" for line in lines)
    elif isinstance(value, (list, tuple)) and value:
        for item in value:
            lines = _format_lines(item)
            yield f"- {next(lines)}"
            yield from (_INDENT + line if line else "" for line in lines)
    elif isinstance(value, str) and (block := _format_block(value)):
        yield from block
    else:
        yield _format_scalar(value)


def _format_block(text: str) -> list[str]:
    """Format a multiline string as a literal block, or return an empty list if a block is unsuitable."""
    body = text.rstrip("\n")
    lines = body.split("\n")
    # Parsers infer the block's indentation from its first non-empty line, which therefore must not start with
    # whitespace.
    begins_with_blank = body.lstrip("\n")[:1] in {"", " ", "\t"}
    is_printable = all(line.replace("\t", " ").isprintable() for line in lines)
    if "\n" not in text or begins_with_blank or not is_printable:
        return []
    ends = len(text) - len(body)
    return ["|" + {0: "-", 1: ""}.get(ends, "+"), *lines, *[""] * (ends - 1)]


def _format_scalar(value: Any) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        text = str(int(value)) if value.is_integer() else repr(value)
        return text if "e" not in text or "." in text else text.replace("e", ".0e")
    if isinstance(value, int):
        return str(value)
    if isinstance(value, str):
        is_plain = _PLAIN.fullmatch(value) and value.lower() not in _RESERVED
        return value if is_plain else f'"{"".join(map(_escape, value))}"'
    return "{}" if isinstance(value, dict) else "[]"


def _escape(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    if character.isprintable():
        return character
    return f"\\U{ord(character):08X}"

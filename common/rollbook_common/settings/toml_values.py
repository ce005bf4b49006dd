"""Converts the values in a TOML settings file to the text that the corresponding flag accepts.

Some settings have their own syntax on the command line, such as ``http=8080,grpc=9090``. In a settings file,
it is more natural to write them as numbers, arrays or tables. Converting these values to the flag's syntax
means that each setting still has only one parser.
"""

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple
lazy import tomllib

lazy from rollbook.parsers.toml_values import check_toml_limits


class TomlForm(NamedTuple):
    """The TOML types that a setting accepts in addition to a string.

    Attributes:
        convert: Returns the flag's text for a value. Raises ``ValueError`` if the value has another type.
        accepted: A description of all the accepted forms, for error messages.
    """

    convert: Callable[[object], str]
    accepted: str


class _Float(float):
    """A float that remembers its spelling, so that ``version = 1.10`` does not turn into ``1.1``."""

    __slots__ = ("literal",)

    def __init__(self, literal: str) -> None:
        self.literal = literal


class _Octal(int):
    """An integer that was written in octal notation, such as ``0o640``."""

    def __repr__(self) -> str:
        return oct(self)


_OCTAL_ASSIGNMENT: Final = r"""^[ \t]*["']?([\w-]+)["']?[ \t]*=[ \t]*(0o[0-7_]+)"""


def parse_toml(text: str) -> dict[str, object]:
    """Parse a settings file, preserving the details of number literals that ``tomllib`` discards."""
    check_toml_limits(text)
    found = tomllib.loads(text, parse_float=_Float)
    for key, literal in re.findall(_OCTAL_ASSIGNMENT, text, re.MULTILINE):
        with contextlib.suppress(ValueError):  # The line may be part of a multiline string.
            if found.get(key) == int(literal, 0):
                found[key] = _Octal(literal, 0)
    return found


def format_file_mode(value: object) -> str:
    """Return the digits of a file mode as they were written, whether as ``640`` or as ``0o640``.

    The numeric value alone is ambiguous. For example, ``420`` equals ``0o644``, but reading it that way would
    make the files readable by everyone.
    """
    return f"{value:o}" if isinstance(value, _Octal) else _format_scalar(value)


def format_list(value: object) -> str:
    """Convert a scalar, an array or a table to a list such as ``a,b`` or ``a=1,b=2``."""
    if isinstance(value, dict):
        items = [f"{key}={text}" for key, text in _flatten(value)]
    else:
        items = [*map(_format_scalar, value if isinstance(value, list) else [value])]
    if any("," in item for item in items):
        raise ValueError
    return ",".join(items)


def format_string_table(value: object) -> str:
    """Convert a table to a JSON object of strings, or an array of ``KEY=VALUE`` strings to the same."""
    if isinstance(value, dict):
        pairs = [*_flatten(value)]
    elif isinstance(value, list) and all(isinstance(item, str) and "=" in item[1:] for item in value):
        pairs = [(key.strip(), text.strip()) for key, _, text in (item.partition("=") for item in value)]
    else:
        raise ValueError
    if len(dict(pairs)) < len(pairs):
        raise ValueError
    return json.dumps(dict(pairs), ensure_ascii=False)


def format_nested_table(value: object) -> str:
    """Convert a table of tables to a JSON object whose innermost values are strings."""
    if not isinstance(value, dict) or not all(isinstance(table, dict) for table in value.values()):
        raise ValueError
    return json.dumps({name: dict(_flatten(table)) for name, table in value.items()})


def _flatten(table: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the items of a table. TOML parses ``a.b = 1`` as nested tables, but it means the key ``a.b``."""
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", _format_scalar(value)


def _format_scalar(value: object) -> str:
    match value:
        case bool():
            return str(value).lower()
        case _Float():
            return value.literal
        case str() | int():
            return str(value)
        case _:
            raise ValueError

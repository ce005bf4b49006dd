"""Implements the ``--output`` option and table formatting.

Tables are meant for people, so on a terminal they are colored and shortened to fit its width. The JSON, YAML
and name formats are meant for scripts and are never shortened.
"""

from __future__ import annotations

import os
import shutil
import sys
import unicodedata
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click
import msgspec

from rollbook_cli.output.yaml_output import format_yaml

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

F = TypeVar("F", bound="Callable[..., Any]")

COLUMN_SEPARATOR: Final = "  "
MIN_COLUMN_WIDTH: Final = 12
"""Columns are never shortened below this width, even if the table does not fit the terminal."""

TABLE: Final = "table"
WIDE: Final = "wide"
JSON: Final = "json"
YAML: Final = "yaml"
NAME: Final = "name"

_CELL_COLORS: Final = {
    "healthy": "green",
    "unhealthy": "red",
    "down": "red",
    "offline": "yellow",
}

_format_option = click.option(
    "--output",
    "-o",
    type=click.Choice([TABLE, WIDE, JSON, YAML, NAME]),
    default=TABLE,
    show_default=True,
    help="Output format. `wide` adds columns to the table, and `name` prints one name per line.",
)

no_headers_option = click.option(
    "--no-headers",
    is_flag=True,
    expose_value=False,
    callback=lambda context, _, value: value and context.meta.update(no_headers=True),
    help="Omit the header row of tables.",
)


def output_option(function: F) -> F:
    """Add ``--output`` and ``--no-headers``. :func:`format_table` reads the latter from the click context."""
    return _format_option(no_headers_option(function))


def shows_headers() -> bool:
    context = click.get_current_context(silent=True)
    return context is None or "no_headers" not in context.meta


def print_result(
    output: str,
    result: object,
    format_text: Callable[[], str],
    *,
    names: Callable[[], Iterable[str]] | None = None,
) -> None:
    """Print a result in the format selected by ``--output``.

    Args:
        output: The value of ``--output``.
        result: The object to serialize for JSON and YAML output.
        format_text: Returns the text for the ``table`` and ``wide`` formats.
        names: Returns the lines for the ``name`` format, which other commands must accept as arguments. If it
            is ``None``, that format is rejected.
    """
    match output:
        case "json":
            click.echo(msgspec.json.format(msgspec.json.encode(result)))
        case "yaml":
            click.echo(format_yaml(msgspec.to_builtins(result)), nl=False)
        case "name":
            if names is None:
                raise click.UsageError(
                    "invalid --output 'name': must be table, wide, json or yaml for this command"
                )
            for name in names():
                click.echo(name)
        case _:
            # A script that counts rows must not mistake a message such as "No users found" for one.
            if text := format_text():
                click.echo(text, color=use_colors(), err=not result and not shows_headers())


def select_fields(value: object, *names: str) -> dict[str, Any]:
    """Return the named fields of an API response, in that order, for JSON and YAML output.

    Commands list their fields explicitly so that their output stays stable when the API gains a field.
    """
    return {name: getattr(value, name) for name in names}


def use_colors() -> bool:
    """Return whether to color standard output, honoring the ``NO_COLOR`` convention (no-color.org)."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def format_time(unix_time: float) -> str:
    """Format a Unix timestamp as a UTC date and time, without fractions of a second."""
    return datetime.fromtimestamp(unix_time, UTC).strftime("%Y-%m-%d %H:%M:%S")


def format_table(rows: Sequence[Sequence[str]], *, width: int | None = None) -> str:
    """Format rows as a table with aligned columns.

    Args:
        rows: The header row, followed by the data rows.
        width: The maximum line width, or 0 for no limit. The widest columns are shortened until the table
            fits. Defaults to the terminal's width, or to no limit if the output is redirected.
    """
    if width is None:
        width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
    rows = [[make_visible(cell) for cell in row] for row in rows[0 if shows_headers() else 1 :]]
    if not rows:
        return ""
    widths = [max(measure_text(row[n]) for row in rows) for n in range(len(rows[0]))]
    separators = len(COLUMN_SEPARATOR) * (len(widths) - 1)
    while width and sum(widths) + separators > width and max(widths) > MIN_COLUMN_WIDTH:
        widths[widths.index(max(widths))] -= 1
    has_colors = use_colors()
    lines = []
    for row in rows:
        cells = [_shorten_middle(cell, limit) for cell, limit in zip(row, widths, strict=True)]
        padding = [" " * (limit - measure_text(cell)) for cell, limit in zip(cells, widths, strict=True)]
        padding[-1] = ""
        if has_colors:
            cells = [click.style(cell, fg=_CELL_COLORS.get(cell)) if cell else "" for cell in cells]
        lines.append(COLUMN_SEPARATOR.join(map("".join, zip(cells, padding, strict=True))).rstrip())
    return "\n".join(lines)


def make_visible(text: str) -> str:
    """Escape control characters, so that untrusted names and metadata cannot manipulate the terminal."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == " " else f"<{ord(c):02X}>" for c in text)


def measure_text(text: str) -> int:
    """Return the number of terminal columns that a string occupies."""
    return len(text) if text.isascii() else sum(map(_measure_character, text))


def _measure_character(character: str) -> int:
    if unicodedata.category(character) in {"Mn", "Me", "Cf"}:
        return 0
    return 2 if unicodedata.east_asian_width(character) in {"W", "F"} else 1


def _shorten_middle(text: str, width: int) -> str:
    # Keep both ends, because that is where pod names and addresses differ from one another.
    if measure_text(text) <= width:
        return text
    end = _take_columns(text[::-1], width // 2)[::-1]
    return f"{_take_columns(text, width - measure_text(end) - 1)}…{end}"


def _take_columns(text: str, width: int) -> str:
    taken = 0
    for n, character in enumerate(text):
        taken += _measure_character(character)
        if taken > width:
            return text[:n]
    return text

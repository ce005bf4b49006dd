"""Formats tables for people. On a terminal, they are colored and shortened to fit its width."""

import os
import shutil
import sys
import unicodedata
from collections.abc import Sequence
from typing import Final

import click

from rollbook_common.program.terminal_output import make_visible as make_visible  # noqa: PLC0414  # re-exported
from rollbook_common.program.terminal_output import style

COLUMN_SEPARATOR: Final = "  "
MIN_COLUMN_WIDTH: Final = 12
"""Columns are never shortened below this width, even if the table does not fit the terminal."""

_CELL_COLORS: Final = {
    "healthy": "green",
    "unhealthy": "red",
    "down": "red",
    "offline": "yellow",
}


def shows_headers() -> bool:
    context = click.get_current_context(silent=True)
    return context is None or "no_headers" not in context.meta


def use_colors() -> bool:
    """Return whether to color standard output, honoring the ``NO_COLOR`` convention (no-color.org)."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def format_table(
    rows: Sequence[Sequence[str]], *, width: int | None = None, min_widths: Sequence[int] = ()
) -> str:
    """Format rows as a table with aligned columns.

    Args:
        rows: The header row, followed by the data rows.
        width: The maximum line width, or 0 for no limit. The widest columns are shortened until the table
            fits. Defaults to the terminal's width, or to no limit if the output is redirected.
        min_widths: The widths to pad the columns to, for a table that is printed in several parts.
    """
    if width is None:
        width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
    rows = [[make_visible(cell) for cell in row] for row in rows[0 if shows_headers() else 1 :]]
    if not rows:
        return ""
    widths = [max(measure_text(row[n]) for row in rows) for n in range(len(rows[0]))]
    if min_widths:
        widths = list(map(max, widths, min_widths, strict=True))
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
            cells = [style(cell, fg=_CELL_COLORS.get(cell)) if cell else "" for cell in cells]
        lines.append(COLUMN_SEPARATOR.join(map("".join, zip(cells, padding, strict=True))).rstrip())
    return "\n".join(lines)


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

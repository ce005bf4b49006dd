"""Formats unified diffs. Terminal output is colored, while redirected output remains a valid patch."""

from __future__ import annotations

import io
import re
import sys
from typing import Final

import click

from rollbook_common.configs.text_diff import make_unified_diff

_INVISIBLE: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2066-\u2069\ufeff]")
_COLORS: Final = {"-": "red", "+": "green", "@": "cyan"}


def format_text_diff(old: bytes, new: bytes, *, old_name: str, new_name: str) -> str:
    """Return a unified diff, or an empty string if the inputs are identical."""
    return format_diff(make_unified_diff(old, new, old_name=old_name, new_name=new_name).decode())


def format_diff(diff: str) -> str:
    """Add color and reveal invisible characters if standard output is a terminal."""
    if not sys.stdout.isatty():
        return diff
    formatted = io.StringIO()
    formatted.writelines(_format_line(line.removesuffix("\n")) for line in io.StringIO(diff))
    return formatted.getvalue()


def _format_line(line: str) -> str:
    # Escape invisible characters. Otherwise, lines that differ only in their line ending or a byte order mark
    # would look identical.
    visible = _INVISIBLE.sub(lambda found: f"<{ord(found[0]):02X}>", line)
    return click.style(visible, fg=_COLORS.get(line[:1])) + "\n"

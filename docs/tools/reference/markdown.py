"""Converts plain descriptions to Markdown."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]

_CODE_SPAN: Final = r"`[^`]*`"
_FLAG: Final = r"(?<![\w-])--[a-z]+(?:-[a-z0-9]+)*"
_FLAG_VALUE: Final = r"(?:(?<=--auth) (?:kubernetes|users|none)|(?<=--nacos-auth) false)?"
_QUOTED_WORD: Final = r"(?<!\w)'[^'\s]+'(?!\w)"
_MARKUP: Final = re.compile(f"{_CODE_SPAN}|{_FLAG}{_FLAG_VALUE}|{_QUOTED_WORD}|[*<]")


def format_text(text: str) -> str:
    """Put flags and quoted values in code font, and escape special characters outside code spans."""

    def replace(found: re.Match[str]) -> str:
        return {"*": r"\*", "<": "&lt;"}.get(found[0]) or "`" + found[0].strip("`'") + "`"

    return _MARKUP.sub(replace, " ".join(text.split()))


def format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    def format_row(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"

    return "\n".join([format_row(headings), "|---" * len(headings) + "|", *map(format_row, rows)])

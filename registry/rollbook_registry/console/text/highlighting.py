"""Syntax highlighting for the viewer, diffs, and the editor. Run it in a worker thread (``run_by_size``).

Lexers use regular expressions, some of which take quadratic time on malformed content. Matching holds the
global interpreter lock, so the limits on size and line length keep each match short, and the limit on CPU
time bounds the total. Content that exceeds a limit is shown as plain text.
"""

import re
import time
from collections.abc import Iterator
from typing import Final

from markupsafe import Markup, escape
lazy from pygments.lexers import get_lexer_by_name  # type: ignore[import-untyped]

MAX_HIGHLIGHTED_BYTES: Final = 128 * 1024
MAX_HIGHLIGHTED_LINE: Final = 2000
MAX_CPU_SECONDS: Final = 1.0

# The HTML lexer would pass scripts and style sheets to much more complex lexers.
_LEXERS: Final = {name: name for name in ("json", "yaml", "properties", "toml", "xml")} | {"html": "xml"}
_STYLES: Final = {
    "Comment": "comment",
    "Name": "name",
    "Keyword": "constant",
    "Literal.Number": "constant",
    "Literal": "string",
}
_LINE_END: Final = re.compile(r"(\r?\n)")
_LONG_SPACE: Final = re.compile(rf"(?<!\s)\s{{{MAX_HIGHLIGHTED_LINE}}}")


def highlight_lines(content: bytes, config_type: str) -> list[Markup] | None:
    """Return the HTML of each line with its line ending, or ``None`` if the content is not highlighted."""
    if config_type not in _LEXERS or len(content) > MAX_HIGHLIGHTED_BYTES:
        return None
    text = content.decode()
    if max(map(len, text.split("\n"))) > MAX_HIGHLIGHTED_LINE or _LONG_SPACE.search(text):
        return None
    parts, position = [], 0
    for style, end in _find_tokens(text, config_type):
        # Slice the original text, so that no lexer can alter it. Line endings stay outside the <span>
        # elements, so that the HTML can be split into lines.
        parts += [
            f'<span class="{style}">{escape(piece)}</span>' if style and piece.strip() else escape(piece)
            for piece in _LINE_END.split(text[position:end])
        ]
        position = end
    *lines, last = "".join([*parts, escape(text[position:])]).split("\n")
    return [Markup(line) for line in (*(f"{line}\n" for line in lines), last) if line]  # noqa: S704  # escaped above


def _find_tokens(text: str, config_type: str) -> Iterator[tuple[str, int]]:
    """Yield each token's CSS class and end offset, stopping when the CPU time limit is reached."""
    lexer = get_lexer_by_name(_LEXERS[config_type])
    deadline = time.thread_time() + MAX_CPU_SECONDS
    position = int(text.startswith("\ufeff"))
    yield "", position
    # Unlike get_tokens, this method does not normalize its input. Lexers expect lines that end with LF.
    for _, kind, value in lexer.get_tokens_unprocessed(text[position:].replace("\r\n", "\n") + "\n"):
        if time.thread_time() > deadline:
            return
        for piece in value.split("\n")[:-1]:
            position += len(piece)
            position += 2 if text.startswith("\r\n", position) else 1
        position += len(value.rpartition("\n")[2])
        yield _STYLES.get(".".join(kind[:2])) or _STYLES.get("".join(kind[:1]), ""), position

"""Shows the progress of long operations on a terminal.

Unlike ``click.progressbar``, the bar stays hidden during short operations, makes way for other output, and
leaves nothing behind.
"""

import os
import shutil
import sys
import time
from collections.abc import Collection, Iterator
from typing import Final, Self

from rollbook_common.program.terminal_output import STATUS_LINE

DELAY: Final = 0.5
"""Seconds before the bar first appears."""

REDRAW_INTERVAL: Final = 0.1
BAR_WIDTH: Final = 24


class Progress:
    """A context manager that draws a bar on standard error, or only a count if the total is unknown."""

    def __init__(self, label: str, total: int = 0) -> None:
        self._label, self._total, self._done = label, total, 0
        self._is_visible = bool(sys.stderr) and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        self._next_draw = time.monotonic() + DELAY

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        STATUS_LINE.show("")

    def advance(self, count: int = 1) -> None:
        self._done += count
        if not self._is_visible or (now := time.monotonic()) < self._next_draw:
            return
        self._next_draw = now + REDRAW_INTERVAL
        text = f"{self._done:,}"
        if self._total:
            bar = "#" * (BAR_WIDTH * self._done // self._total)
            text = f"[{bar:-<{BAR_WIDTH}}] {text}/{self._total:,}"
        # A line that wraps cannot be erased.
        STATUS_LINE.show(f"{self._label} {text}"[: shutil.get_terminal_size().columns - 1])


def track_progress[T](items: Collection[T], label: str) -> Iterator[T]:
    """Yield the items, and show how many of them the caller has processed."""
    with Progress(label, len(items)) as progress:
        for item in items:
            yield item
            progress.advance()

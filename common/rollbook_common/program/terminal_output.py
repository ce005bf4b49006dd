"""Keeps untrusted text from controlling the terminal.

Names, metadata, reasons, and configurations are written by other users, so they can contain escape codes.
Within `sanitize_output`, everything that a program prints has its control characters replaced by their codes,
as in ``<1B>``. There are two exceptions: the colors that `style` adds, and bytes that are written to a pipe
or a file, which remain exact.
"""

import codecs
import contextlib
import io
import json
import os
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

import click

_CSI: Final = "\x1b["
_OWN_CSI: Final = f"{_CSI}{int.from_bytes(os.urandom(8))};"
"""Starts the color codes that `style` adds. Untrusted text cannot imitate it, because it is never printed."""

_UNSAFE: Final = (
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f"  # control characters, except for tabs and newlines
    r"\xad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\U000e0000-\U000e007f"  # hide or reorder text
    r"\ud800-\udfff]"  # stand for bytes that are not valid UTF-8
)
_UNSAFE_IN_OUTPUT: Final = re.compile(f"{re.escape(_OWN_CSI)}|{_UNSAFE}")
_UNSAFE_IN_LINE: Final = re.compile(rf"[\t\n]|{_UNSAFE}")


def sanitize(text: str) -> str:
    """Return text that is safe to write to a terminal, with the colors from `style` intact."""
    return _UNSAFE_IN_OUTPUT.sub(lambda found: _CSI if found[0] == _OWN_CSI else _show_code(found), text)


def make_visible(text: str) -> str:
    """Escape a value, including its tabs and newlines, so that it can be measured and stays on one line."""
    return text if text.isprintable() else _UNSAFE_IN_LINE.sub(_show_code, text)


def escape_json(document: bytes) -> bytes:
    """Write unsafe characters as JSON escapes, so that the document has the same meaning when sanitized."""
    return re.sub(_UNSAFE, lambda found: json.dumps(found[0])[1:-1], document.decode()).encode()


def style(text: str, *, fg: str | None = None, bold: bool | None = None) -> str:
    """Color text for standard output. Use this instead of ``click.style``, whose codes would be escaped."""
    template = click.style("{}", fg=fg, bold=bold)
    return (template.replace(_CSI, _OWN_CSI) if isinstance(sys.stdout, _SafeText) else template).format(text)


@contextlib.contextmanager
def sanitize_output() -> Iterator[None]:
    """Sanitize everything that is written to standard output and standard error."""
    streams = {name: _SafeText(stream) for name in ("stdout", "stderr") if (stream := getattr(sys, name))}
    for name, safe in streams.items():
        setattr(sys, name, safe)
    try:
        yield
    finally:
        for name, safe in streams.items():
            # After a broken pipe, click installs its own wrapper, which must stay until the program exits.
            if getattr(sys, name) is safe:
                setattr(sys, name, safe.stream)


class _StatusLine:
    """A temporary line on the terminal. Within `sanitize_output`, any other output erases it first."""

    _is_shown = False

    def show(self, text: str) -> None:
        """Replace the line, or erase it if ``text`` is empty."""
        if text or self._is_shown:
            self._is_shown = bool(text)
            stream = sys.stderr.stream if isinstance(sys.stderr, _SafeText) else sys.stderr
            with contextlib.suppress(OSError):  # the terminal may have been closed
                stream.write(f"\r{make_visible(text)}{_CSI}K")
                stream.flush()


STATUS_LINE: Final = _StatusLine()


def _show_code(found: re.Match[str]) -> str:
    return f"<{ord(found[0]):02X}>"


class _SafeText:
    """A text stream that sanitizes what it writes. It hides ``fileno`` so that click cannot bypass it."""

    def __init__(self, stream: Any) -> None:
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name == "ascii":
            # Click would otherwise write UTF-8 directly to the underlying buffer.
            stream.reconfigure(encoding="utf-8")
        self.stream = stream
        self.encoding, self.errors = stream.encoding, stream.errors
        self.flush, self.isatty = stream.flush, stream.isatty
        self._is_terminal = stream.isatty()

    @property
    def buffer(self) -> Any:
        return _SafeBytes(self) if self.isatty() else self.stream.buffer

    def fileno(self) -> int:
        raise io.UnsupportedOperation

    def write(self, text: str) -> int:
        if self._is_terminal:
            STATUS_LINE.show("")
        self.stream.write(sanitize(text))
        return len(text)


class _SafeBytes:
    """Shows raw content on a terminal."""

    def __init__(self, text: _SafeText) -> None:
        self._text = text
        self.flush = text.flush

    def write(self, data: bytes) -> int:
        self._text.write(str(data, "utf-8", "backslashreplace").replace("\r\n", "\n"))
        return len(data)

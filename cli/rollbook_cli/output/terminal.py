"""Minimal full-screen terminal support for ``rollbook top``.

The screen is drawn with ANSI escape sequences. Key presses, resizes and termination signals all arrive
through one queue, so the caller can handle them in a single loop and never in the middle of a redraw.
"""

import asyncio
import codecs
import contextlib
import os
import re
import shutil
import signal
import sys
from collections.abc import Sequence
from typing import Final, Self
lazy import termios  # unavailable on Windows
lazy import tty  # unavailable on Windows

from rollbook_common.program.terminal_output import sanitize

RESIZED: Final = "resized"
"""Returned by :meth:`FullScreen.read_key` when the terminal has been resized."""

CLOSED: Final = "\x03"
"""The Ctrl-C character. :meth:`FullScreen.read_key` also returns it when the terminal is closed."""

_NAMED_KEYS: Final = {
    "\x1b[A": "up",
    "\x1bOA": "up",
    "\x1b[B": "down",
    "\x1bOB": "down",
    "\x1b[H": "home",
    "\x1b[F": "end",
    "\x1b[1~": "home",
    "\x1b[4~": "end",
    "\x1b[5~": "page up",
    "\x1b[6~": "page down",
}

_KEY: Final = re.compile(r"\x1b(?:\[[0-9;]*[A-Za-z~]|O[A-Z])|.", re.DOTALL)

_ENTER: Final = "\x1b[?1049h\x1b[?25l"
_LEAVE: Final = "\x1b[?25h\x1b[?1049l"
_HOME: Final = "\x1b[H"
_CLEAR_LINE_END: Final = "\x1b[K"
_CLEAR_BELOW: Final = "\x1b[J"


def has_full_screen() -> bool:
    return (
        sys.platform != "win32"
        and sys.stdin.isatty()
        and sys.stdout.isatty()
        and os.environ.get("TERM", "dumb") != "dumb"
    )


class FullScreen:
    """A context manager that draws on the alternate screen and restores the terminal on exit."""

    def __init__(self) -> None:
        self._keys: asyncio.Queue[str] = asyncio.Queue()
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        descriptor, loop = sys.stdin.fileno(), asyncio.get_running_loop()
        self._stack.callback(termios.tcsetattr, descriptor, termios.TCSADRAIN, termios.tcgetattr(descriptor))
        # Raw mode delivers Ctrl-C as a key press instead of a signal, which could interrupt a redraw.
        tty.setraw(descriptor, termios.TCSANOW)
        self._write(_ENTER)
        self._stack.callback(self._write, _LEAVE)
        loop.add_reader(descriptor, self._read_input)
        self._stack.callback(loop.remove_reader, descriptor)
        loop.add_signal_handler(signal.SIGWINCH, self._keys.put_nowait, RESIZED)
        self._stack.callback(loop.remove_signal_handler, signal.SIGWINCH)
        for number in (signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._keys.put_nowait, CLOSED)
            self._stack.callback(loop.remove_signal_handler, number)
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    @property
    def size(self) -> os.terminal_size:
        return shutil.get_terminal_size()

    async def read_key(self) -> str:
        """Wait for input and return a character, a key name such as ``page up``, or :data:`RESIZED`."""
        return await self._keys.get()

    def close(self) -> None:
        """Make :meth:`read_key` return :data:`CLOSED`."""
        self._keys.put_nowait(CLOSED)

    def draw(self, lines: Sequence[str]) -> None:
        text = "\r\n".join(f"{sanitize(line)}{_CLEAR_LINE_END}" for line in lines)
        self._write(f"{_HOME}{text}{_CLEAR_BELOW}")

    def _read_input(self) -> None:
        try:
            data = os.read(sys.stdin.fileno(), 1024)
        except OSError:
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(sys.stdin.fileno())
            self._keys.put_nowait(CLOSED)
        for key in _KEY.findall(self._decoder.decode(data)):
            self._keys.put_nowait(_NAMED_KEYS.get(key, key))

    @staticmethod
    def _write(text: str) -> None:
        # Write to the original stream, because `sys.stdout` would escape the codes that draw the screen.
        with contextlib.suppress(OSError):  # the terminal may have been closed
            print(text, end="", file=sys.__stdout__, flush=True)

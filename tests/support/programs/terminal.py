"""Runs a program in a pseudo-terminal so that tests can read its screen."""

import asyncio
import contextlib
import fcntl
import os
import re
import signal
import struct
import termios

from tests.support.timeouts import TIMEOUT

_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_HOME = "\x1b[H"


class TerminalProcess:
    """An async context manager that runs a program and collects everything it writes in ``output``."""

    def __init__(self, *argv: str, columns: int = 100, lines: int = 20, **variables: str) -> None:
        self._argv = argv
        self._size = columns, lines
        self._variables = variables
        self.output = ""
        self.process: asyncio.subprocess.Process

    async def __aenter__(self):
        self._master, slave = os.openpty()
        self._set_size(*self._size)
        environment = {k: v for k, v in os.environ.items() if k not in {"COLUMNS", "LINES", "NO_COLOR"}}
        self.process = await asyncio.create_subprocess_exec(
            *self._argv,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            env=environment | {"TERM": "xterm"} | self._variables,
            start_new_session=True,
        )
        os.close(slave)
        self._changed = asyncio.Event()
        asyncio.get_running_loop().add_reader(self._master, self._read)
        return self

    async def __aexit__(self, *exc: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.process.terminate()
        await self.process.wait()
        asyncio.get_running_loop().remove_reader(self._master)
        os.close(self._master)

    def _read(self) -> None:
        try:
            data = os.read(self._master, 65536)
        except OSError:  # the program has exited
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(self._master)
        self.output += data.decode(errors="replace")
        self._changed.set()

    @property
    def screen(self) -> list[str]:
        """The lines that were drawn last."""
        return _SEQUENCE.sub("", self.output.rpartition(_HOME)[2]).splitlines()

    async def shows(self, *texts: str) -> list[str]:
        """Wait until the screen contains all of these strings, and return its lines."""
        return await self.until(lambda screen: all(text in "\n".join(screen) for text in texts), str(texts))

    async def until(self, condition, expected: str = "the condition", seconds: float = TIMEOUT) -> list[str]:
        """Wait until the screen satisfies a condition, and return its lines."""
        try:
            async with asyncio.timeout(seconds):
                while not condition(self.screen):
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise AssertionError(f"timed out waiting for {expected}: {self.screen}") from None
        return self.screen

    def type(self, keys: str) -> None:
        os.write(self._master, keys.encode())

    def resize(self, columns: int, lines: int) -> None:
        self._set_size(columns, lines)
        self.process.send_signal(signal.SIGWINCH)

    def _set_size(self, columns: int, lines: int) -> None:
        fcntl.ioctl(self._master, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))

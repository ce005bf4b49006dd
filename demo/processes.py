"""Manages the demo's child processes and makes sure that they exit when the demo does."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import Mapping
from pathlib import Path

STOP_GRACE = 5.0
"""Seconds to wait after SIGTERM before killing a process."""


def free_port(wanted: int) -> int:
    """Return the preferred loopback port if it is available, or any free port otherwise."""
    for port in (wanted, 0):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with contextlib.suppress(OSError):
                probe.bind(("127.0.0.1", port))
                return int(probe.getsockname()[1])
    raise RuntimeError("no free port is available on 127.0.0.1")


class Process:
    """A child process whose output is written to a log file.

    Args:
        name: Name used in error messages and for the log file.
        command: Program and arguments to run.
        log: Directory for the log file.
        environment: Additional environment variables. ``ROLLBOOK_*`` variables are not inherited, so that the
            user's own settings cannot affect the demo.
    """

    def __init__(
        self, name: str, *command: str, log: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self._command = command
        self._log = log / f"{name}.log"
        clean = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
        self._environment = {**clean, **(environment or {})}
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment,
                # Use a separate process group so that Ctrl-C reaches only the demo, which then stops its
                # children cleanly.
                start_new_session=True,
            )

    @property
    def failure(self) -> str:
        """The exit status and the last lines of the log, or an empty string if the process has not exited."""
        if self._process is None or self._process.returncode is None:
            return ""
        tail = self._log.read_text(errors="replace").strip().splitlines()[-5:]
        return "\n".join([f"{self.name} exited with status {self._process.returncode}:", *tail])

    def freeze(self) -> None:
        """Suspend the process with SIGSTOP to simulate a hang."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the process with SIGCONT."""
        self._signal(signal.SIGCONT)

    async def stop(self) -> None:
        if self._process is None or self._process.returncode is not None:
            return
        self._signal(signal.SIGCONT)
        self._signal(signal.SIGTERM)
        try:
            await asyncio.wait_for(self._process.wait(), STOP_GRACE)
        except TimeoutError:
            self._signal(signal.SIGKILL)
            await self._process.wait()

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)


def console_script(name: str) -> str:
    """Return the path of a Rollbook command that is installed next to the current interpreter."""
    return str(Path(sys.executable).parent / name)

"""Manages the child processes of ``rollbook dev`` and ``rollbook register``.

Each child runs in its own session and process group. Ctrl-C therefore reaches only the command, which can
stop the children in the right order, and signaling a group also reaches the child's descendants. Every group
is reported to a :class:`ProcessGuard`, which stops it if the command is killed.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sys
import tempfile
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Protocol, Self

import msgspec

from rollbook_cli.output import exit_codes
from rollbook_cli.processes import watchdog
from rollbook_common.settings.declarations import VARIABLE_PREFIX

STOP_TIMEOUT: Final = 10.0
"""Seconds to wait for a process to exit before killing it."""

_LOG_LINE_LIMIT: Final = 1 << 20


class StoppableSession(Protocol):
    """An application and its supporting components, which are started and stopped together."""

    async def run(self) -> int: ...

    async def stop(self, number: signal.Signals) -> None: ...

    def kill(self) -> None: ...


class StopSignals:
    """Handles termination signals, including the SIGHUP that is sent when the terminal is closed."""

    def __init__(self) -> None:
        self._received: asyncio.Queue[signal.Signals] = asyncio.Queue()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, self._received.put_nowait, number)

    async def run(self, session: StoppableSession) -> tuple[asyncio.Task[int], signal.Signals | None]:
        """Run the session until it finishes or a signal arrives, and then stop it.

        Another signal during shutdown kills the remaining processes. Returns the session's task and the
        signal that interrupted it, if any.
        """
        running = asyncio.create_task(session.run())
        received = await self._wait_with(running)
        running.cancel()
        await asyncio.wait([running])
        # Forward the same signal, so that the application behaves as if it had been run directly.
        stopping = asyncio.create_task(session.stop(received or signal.SIGTERM))
        if await self._wait_with(stopping) is not None:
            session.kill()
        await stopping
        return running, received

    async def _wait_with(self, task: asyncio.Task[Any]) -> signal.Signals | None:
        """Return the next signal, or ``None`` if the task finishes first."""
        received = asyncio.create_task(self._received.get())
        await asyncio.wait([task, received], return_when=asyncio.FIRST_COMPLETED)
        if received.done():
            return received.result()
        received.cancel()
        return None


class ProcessGuard:
    """Runs the watchdog that stops leftover children and deletes ``directory`` when this process exits."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="rollbook-"))
        self._process: asyncio.subprocess.Process

    async def __aenter__(self) -> Self:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-IS",
            watchdog.__file__,
            str(self.directory),
            stdin=asyncio.subprocess.PIPE,
            start_new_session=True,
        )
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._input.close()
        await self._process.wait()

    def add_group(self, group: int) -> None:
        self._input.write(b"+%d\n" % group)

    def remove_group(self, group: int) -> None:
        self._input.write(b"-%d\n" % group)

    @property
    def _input(self) -> asyncio.StreamWriter:
        assert self._process.stdin is not None  # noqa: S101  # stdin is always a pipe
        return self._process.stdin


class ChildProcess:
    """A child process that runs in its own session, so it does not receive Ctrl-C from the terminal."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, guard: ProcessGuard) -> None:
        self.name = name
        self._process = process
        self._guard = guard
        guard.add_group(process.pid)

    async def wait(self) -> int:
        """Wait for the process to exit, kill its descendants, and return a shell-style exit code."""
        status = await self._process.wait()
        watchdog.signal_group(self._process.pid, signal.SIGKILL)
        self._guard.remove_group(self._process.pid)
        return status if status >= 0 else exit_codes.for_signal(-status)

    async def stop(self, number: int = signal.SIGTERM, *, timeout: float | None = STOP_TIMEOUT) -> None:
        if self._process.returncode is None:
            watchdog.signal_group(self._process.pid, number)
            watchdog.signal_group(self._process.pid, signal.SIGCONT)
        try:
            async with asyncio.timeout(timeout):
                await self.wait()
        except TimeoutError:
            self.kill()
            await self.wait()

    def kill(self) -> None:
        watchdog.signal_group(self._process.pid, signal.SIGKILL)


class RollbookProcess(ChildProcess):
    """A registry or sidecar process. Its JSON log is parsed to detect startup and passed to a callback."""

    def __init__(
        self,
        name: str,
        process: asyncio.subprocess.Process,
        guard: ProcessGuard,
        report_log: Callable[[str, dict[str, Any]], None],
    ) -> None:
        super().__init__(name, process, guard)
        self._report_log = report_log
        self._last_lines: deque[str] = deque(maxlen=5)
        self._is_serving = asyncio.Event()
        self.serving: dict[str, Any] = {}
        """The ``serving`` log entry, which contains the ports that the process listens on."""
        self._reading = asyncio.create_task(self._read_log(), name=f"log of {name}")

    @classmethod
    async def start(
        cls,
        name: str,
        module: str,
        options: Mapping[str, object],
        guard: ProcessGuard,
        report_log: Callable[[str, dict[str, Any]], None],
    ) -> Self:
        """Run ``module`` as a program and wait until it is serving requests.

        Raises:
            ChildProcessError: the process exited during startup. The message includes its last log lines.
        """
        arguments = [f"--{option.replace('_', '-')}={value}" for option, value in options.items()]
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            f"from {module} import main; main()",
            *arguments,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if not name.startswith(VARIABLE_PREFIX)},
            start_new_session=True,
            limit=_LOG_LINE_LIMIT,
        )
        started = cls(name, process, guard, report_log)
        serving = asyncio.create_task(started._is_serving.wait())
        await asyncio.wait([serving, started._reading], return_when=asyncio.FIRST_COMPLETED)
        serving.cancel()
        if not started._is_serving.is_set():
            await started.raise_failure()
        return started

    async def raise_failure(self) -> None:
        """Wait for the process to exit, and treat the exit as a failure.

        Raises:
            ChildProcessError: raised for any exit code. The message includes the last log lines.
        """
        status = await self.wait()
        await self._reading
        raise ChildProcessError("\n".join([f"the {self.name} exited with code {status}:", *self._last_lines]))

    async def _read_log(self) -> None:
        assert self._process.stderr is not None  # noqa: S101  # stderr is always a pipe
        async for line in self._process.stderr:
            text = line.decode(errors="replace").rstrip()
            self._last_lines.append(text)
            with contextlib.suppress(msgspec.DecodeError):
                entry = msgspec.json.decode(text, type=dict[str, Any])
                if entry.get("event") == "serving":
                    self.serving = dict(entry)
                    self._is_serving.set()
                self._report_log(self.name, entry)


async def start_application(
    name: str,
    command: Sequence[str],
    environment: Mapping[str, str],
    guard: ProcessGuard,
    *,
    reads_input: bool,
) -> ChildProcess:
    """Start the user's command, which inherits this process's standard output and standard error."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=None if reads_input else asyncio.subprocess.DEVNULL,
        env={**os.environ, **environment},
        start_new_session=True,
    )
    return ChildProcess(name, process, guard)


def is_port_free(port: int) -> bool:
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("127.0.0.1", port))
        return True
    return False

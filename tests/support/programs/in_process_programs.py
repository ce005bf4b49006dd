"""Runs programs in the test's event loop. Tests control them and read their logs as with a process."""

import asyncio
import contextlib
import contextvars

import structlog
from tests.support.kubernetes.rollbook_processes import parse_settings
from tests.support.programs.processes import LoggedProcess, RegistryProcess
from tests.support.registry.servers import release_stopped_servers
from tests.support.timeouts import TIMEOUT, until

from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings

_current_log = contextvars.ContextVar("current_log", default=None)


def _divert_event(_, level, event):
    log = _current_log.get()
    if log is None:
        return event
    log.append(event | {"level": level})
    raise structlog.DropEvent


def divert_log(log: list[dict]) -> None:
    """Append the log events of the current task, and of every task that it starts, to a list."""
    processors = structlog.get_config()["processors"]
    if _divert_event not in processors:
        structlog.configure(processors=[_divert_event, *processors])
    _current_log.set(log)


class InProcessProgram(LoggedProcess):
    """Runs ``_run`` as a task instead of starting the process, so it cannot be killed or suspended."""

    async def __aenter__(self):
        async def run():
            divert_log(self.log)
            await self._run()

        self._stopping = asyncio.Event()
        self._task = asyncio.create_task(run())
        return self

    async def __aexit__(self, *_):
        # Pytest shows this output only if the test fails.
        print(f"Last log entries of {type(self).__name__}:", *self.log[-40:], sep="\n")
        await self.end()

    async def end(self) -> None:
        """Shut down as the program does on SIGTERM, and re-raise the exception if the program failed."""
        self._stop()
        await asyncio.wait_for(self._task, TIMEOUT)

    def _stop(self) -> None:
        self._stopping.set()

    async def wait_for_log_event(self, event: str, seconds: float = TIMEOUT) -> dict:
        await until(lambda: self.find_log_events(event) or self._task.done(), seconds)
        if self._task.done():
            self._task.result()
        assert self.find_log_events(event), self.log
        return self.find_log_events(event)[0]


class InProcessRegistry(RegistryProcess, InProcessProgram):
    """A registry that skips the period in which a new registry waits for its former clients."""

    async def _run(self):
        _python, _option, _script, *flags = self._argv
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(release_stopped_servers)
            server = await stack.enter_async_context(RegistryServer(parse_settings(RegistrySettings, *flags)))
            server.registry.complete_initial_sync()
            await self._stopping.wait()

"""Runs a program that can report which modules it has imported and which tasks it is running."""

import signal
import sys

from tests.support.programs.processes import LoggedProcess

_PROGRAM = """
import asyncio, importlib, inspect, json, signal, sys

# structlog imports these packages if they are installed, but the images do not contain them.
sys.modules.update(greenlet=None, rich=None)

def find_innermost(coroutine):
    while inspect.iscoroutine(coroutine.cr_await):
        coroutine = coroutine.cr_await
    return coroutine

def report():
    modules = [name for name, module in list(sys.modules.items()) if module is not None]
    coroutines = [task.get_coro() for task in asyncio.all_tasks()]
    tasks = {one.__qualname__: find_innermost(one).__qualname__ for one in coroutines}
    print(json.dumps({"event": "inspected", "modules": modules, "tasks": tasks}), file=sys.stderr)

signal.signal(signal.SIGUSR1, lambda *_: asyncio.get_running_loop().call_soon_threadsafe(report))
importlib.import_module(sys.argv.pop(1)).main()
"""


class InspectedProcess(LoggedProcess):
    """Runs the ``main`` function of a module with the given flags.

    Attributes:
        modules: The names of the imported modules, as found by `inspect`.
        tasks: The coroutine of each task, and the innermost coroutine that it awaits, such as ``sleep``.
    """

    def __init__(self, module: str, *flags: object) -> None:
        super().__init__(sys.executable, "-c", _PROGRAM, module, "--log-format", "json", *map(str, flags))
        self.modules: list[str] = []
        self.tasks: dict[str, str] = {}

    async def inspect(self) -> None:
        """Wait until the program is serving, and record its modules and tasks."""
        await self.wait_for_log_event("serving")
        self.log[:] = [entry for entry in self.log if entry.get("event") != "inspected"]
        self.process.send_signal(signal.SIGUSR1)
        report = await self.wait_for_log_event("inspected")
        self.modules, self.tasks = report["modules"], report["tasks"]

    def find_modules(self, *packages: str) -> set[str]:
        """Return the imported modules that are one of the given modules or are inside one of them."""
        prefixes = tuple(f"{package}." for package in packages)
        return {name for name in self.modules if f"{name}.".startswith(prefixes)}

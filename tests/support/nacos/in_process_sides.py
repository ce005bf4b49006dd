"""Two registries and the bridges between them, all in the test's event loop."""

import asyncio
import signal
from unittest import mock

from click.testing import CliRunner
from tests.support.kubernetes.rollbook_processes import parse_settings
from tests.support.nacos.bridged_registries import COMMAND, BridgeProcess, Sides
from tests.support.programs.in_process_programs import InProcessProgram, InProcessRegistry, divert_log

from rollbook_bridge import cli
from rollbook_bridge.app import BridgeApp
from rollbook_bridge.settings import BridgeSettings


class InProcessBridge(BridgeProcess, InProcessProgram):
    async def __aenter__(self):
        await super().__aenter__()
        try:
            await self.wait_for_log_event("started")
        finally:
            # The bridge has installed its own handlers, but these signals must still stop the test run.
            for number in (signal.SIGTERM, signal.SIGINT):
                asyncio.get_running_loop().remove_signal_handler(number)
        return self

    async def _run(self):
        await BridgeApp(parse_settings(BridgeSettings, *self._argv[len(COMMAND) :])).run_until_stopped()

    def _stop(self):
        self._task.cancel()


class InProcessSides(Sides):
    """Like `Sides`, but everything runs in-process unless a test calls `bridge_process`."""

    registry_type, bridge_type = InProcessRegistry, InProcessBridge
    times = ("--heartbeat-interval=1s", "--unhealthy-after=60s", "--remove-after=60s")

    async def dry_run(self, *flags: str) -> tuple[int, str, str]:
        def run():
            divert_log([])
            return CliRunner().invoke(cli.main, [*self.flags, *flags, "--dry-run"], catch_exceptions=False)

        with mock.patch.object(cli, "configure_logging"):
            result = await asyncio.to_thread(run)
        return result.exit_code, result.stdout, result.stderr

"""A sidecar process, and a caller that continuously looks up services through it."""

import asyncio
import contextlib
import os
import sys
from pathlib import Path

import aiohttp

from fleet.fleet import Fleet, until
from fleet.load import SERVICES

LOOKUP_INTERVAL = 0.02
"""Seconds between lookups."""


class Sidecar:
    """A sidecar and its caller, which run for the duration of the ``async with`` block.

    Args:
        fleet: the replicas to connect to.
        directory: where the sidecar writes its log.
        wanted: the expected number of healthy instances per service.

    Attributes:
        lookups: the number of lookups.
        failures: an error message for each failed lookup.
    """

    def __init__(self, fleet: Fleet, directory: Path, *, wanted: int) -> None:
        self._fleet = fleet
        self._log = directory / "sidecar.log"
        self._wanted = wanted
        self.lookups = 0
        self.failures: list[str] = []

    async def __aenter__(self):
        environment = {k: v for k, v in os.environ.items() if not k.startswith(("ROLLBOOK_", "PYTHON"))}
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                "setpriv", "--pdeathsig", "KILL",
                sys.executable, "-c", "from rollbook_sidecar.cli import main; main()",
                "--registry", ",".join(self._fleet.sessions), "--hooks-port", "0",
                "--subscribe", ",".join(f"orders-{n}" for n in range(SERVICES)),
                env=environment, stdout=log, stderr=log,
            )  # fmt: skip
        self._http = aiohttp.ClientSession()
        await until(self._is_ready)
        self._lookup_task = asyncio.create_task(self._run_lookups())
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._lookup_task.cancel()
        await asyncio.gather(self._lookup_task, return_exceptions=True)
        await self._http.close()
        self._process.terminate()
        await self._process.wait()

    async def _is_ready(self) -> bool:
        assert self._process.returncode is None, self._log.read_text()
        with contextlib.suppress(aiohttp.ClientError):
            return all([not await self._lookup(n) for n in range(SERVICES)])
        return False

    async def _run_lookups(self) -> None:
        while True:
            wrong = await self._lookup(self.lookups % SERVICES)
            self.lookups += 1
            if wrong:
                self.failures.append(wrong)
            await asyncio.sleep(LOOKUP_INTERVAL)

    async def _lookup(self, number: int) -> str:
        """Look up a service, and return an error message, or an empty string on success."""
        async with self._http.get(f"http://127.0.0.1:8849/services/orders-{number}?healthy=true") as answer:
            if answer.status != 200:
                return f"orders-{number}: {answer.status} {await answer.text()}"
            found = len((await answer.json())["instances"])
        return "" if found == self._wanted else f"orders-{number}: {found} instances"

"""Starts and stops the demo's processes.

The demo runs a registry, two instances of ``orders`` with a sidecar each, and a third sidecar for the caller.
Each process uses its usual port if that port is available, and any free port otherwise.
"""

import asyncio
import sys
from pathlib import Path
from typing import Self

import aiohttp

from demo.processes import Process, console_script, free_port

START_TIMEOUT = 20.0
"""Seconds to wait for the registry and the caller's sidecar to start."""


class Orders:
    """An instance of the sample application, together with its sidecar."""

    def __init__(self, number: int, *, registry: int, directory: Path) -> None:
        self.name = f"orders-{number}"
        self.port = free_port(9000 + number)
        self.lookup_port = free_port(8850 + number)
        self.application = Process(
            self.name, sys.executable, "-m", "demo.orders", self.name, str(self.port), log=directory
        )
        self.sidecar = Process(
            f"{self.name}-sidecar",
            console_script("rollbook-sidecar"),
            log=directory,
            environment={
                "ROLLBOOK_REGISTRY": f"127.0.0.1:{registry}",
                "ROLLBOOK_LOOKUP_PORT": str(self.lookup_port),
                "ROLLBOOK_HOOKS_PORT": "0",
                "ROLLBOOK_SERVICE": "orders",
                "ROLLBOOK_PORTS": str(self.port),
                "ROLLBOOK_IP": "127.0.0.1",
                "ROLLBOOK_INSTANCE_ID": self.name,
            },
        )

    def freeze(self) -> None:
        """Simulate a hung machine, which neither responds to requests nor sends heartbeats."""
        self.sidecar.freeze()
        self.application.freeze()

    def thaw(self) -> None:
        """Resume the application and its sidecar."""
        self.application.thaw()
        self.sidecar.thaw()


class Deployment:
    """An async context manager that runs all the demo's processes.

    Args:
        directory: Directory for the registry's data and the log files.
    """

    def __init__(self, directory: Path) -> None:
        self.registry_port = free_port(8848)
        self.session_port = free_port(7848)
        self.caller_port = free_port(8849)
        self.grpc_port = free_port(9848)
        self.registry = Process(
            "registry",
            console_script("rollbook-registry"),
            log=directory,
            environment={
                "ROLLBOOK_DATA_DIR": str(directory / "registry"),
                "ROLLBOOK_HTTP_PORT": str(self.registry_port),
                "ROLLBOOK_SESSION_PORT": str(self.session_port),
                "ROLLBOOK_GRPC_PORT": str(self.grpc_port),
            },
        )
        self.orders = [Orders(n, registry=self.session_port, directory=directory) for n in (1, 2)]
        self.caller = Process(
            "caller-sidecar",
            console_script("rollbook-sidecar"),
            log=directory,
            environment={
                "ROLLBOOK_REGISTRY": f"127.0.0.1:{self.session_port}",
                "ROLLBOOK_LOOKUP_PORT": str(self.caller_port),
                "ROLLBOOK_HOOKS_PORT": "0",
            },
        )

    @property
    def processes(self) -> list[Process]:
        """All processes, in startup order."""
        pairs = [p for o in self.orders for p in (o.application, o.sidecar)]
        return [self.registry, *pairs, self.caller]

    @property
    def console_url(self) -> str:
        """The URL of the web console."""
        return f"http://127.0.0.1:{self.registry_port}/"

    @property
    def addresses(self) -> list[tuple[str, str]]:
        """Pairs of a description and a URL that the user can try with curl."""
        registry, caller = (
            f"http://127.0.0.1:{self.registry_port}",
            f"http://127.0.0.1:{self.caller_port}",
        )
        return [
            ("Call orders through the proxy", f"{caller}/proxy/orders/"),
            ("List instances (caller's sidecar)", f"{caller}/services/orders"),
            ("Pick an instance (caller's sidecar)", f"{caller}/services/orders/pick"),
            ("List services (registry)", f"{registry}/services"),
            ("List instances (registry)", f"{registry}/services/orders"),
            ("Show metrics (registry)", f"{registry}/metrics"),
            *((f"Call {o.name} directly", f"http://127.0.0.1:{o.port}/") for o in self.orders),
            *(
                (f"Query the sidecar of {o.name}", f"http://127.0.0.1:{o.lookup_port}/services")
                for o in self.orders
            ),
        ]

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            await self._stop()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stop()

    async def _start(self) -> None:
        async with aiohttp.ClientSession() as http, asyncio.timeout(START_TIMEOUT):
            await self.registry.start()
            await self._wait_until_ready(http, f"http://127.0.0.1:{self.registry_port}/readyz")
            for process in self.processes[1:]:
                await process.start()
            await self._wait_until_ready(http, f"http://127.0.0.1:{self.caller_port}/healthz")

    async def _wait_until_ready(self, http: aiohttp.ClientSession, url: str) -> None:
        while True:
            self.check()
            try:
                async with http.get(url) as response:
                    if response.ok:
                        return
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.1)  # poll, because the processes do not signal when they are ready

    def check(self) -> None:
        """Check that all processes are still running.

        Raises:
            RuntimeError: A process has exited. The message includes the last lines of its log.
        """
        for process in self.processes:
            if process.failure:
                raise RuntimeError(process.failure)

    async def _stop(self) -> None:
        await asyncio.gather(*(p.stop() for p in reversed(self.processes)))

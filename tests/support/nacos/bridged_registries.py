"""Two registries and the bridges between them, as real processes."""

import asyncio
import contextlib
import os
import sys
from pathlib import Path

import aiohttp
from prometheus_client.parser import text_string_to_metric_families
from tests.support.kubernetes.rollbook_processes import until
from tests.support.network import loopback
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess, RegistryProcess

from rollbook import Client

COMMAND = (sys.executable, "-m", "rollbook_bridge")

TIMES = ("--heartbeat-interval=1s", "--unhealthy-after=7s", "--remove-after=7s")
"""Long enough for leases to survive a five-second pause. A bridge also waits this long for a new registry."""


class BridgeProcess(LoggedProcess):
    """A bridge process, which is stopped at the end of the ``async with`` block."""

    def __init__(self, *flags: str) -> None:
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        super().__init__(*COMMAND, "--host=127.0.0.1", f"--port={self.port}", *flags)

    async def get(self, path: str) -> tuple[int, str]:
        """Return the status code and body, or a code of 0 if the port is not open."""
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.request("GET", self.url + path) as response:
                return response.status, await response.text()
        return 0, ""

    async def wait_ready(self) -> None:
        await self.wait_for_log_event("ready")

    async def status(self) -> dict:
        async with aiohttp.request("GET", f"{self.url}/status") as response:
            return await response.json()

    async def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the samples that have these labels."""
        families = text_string_to_metric_families((await self.get("/metrics"))[1])
        samples = (sample for family in families for sample in family.samples)
        return sum(s.value for s in samples if s.name == name and labels.items() <= s.labels.items())

    async def wait_for_metric(self, name: str, value: float, **labels: str) -> None:
        await until(lambda: self.metric(name, **labels), lambda seen: seen == value, f"{name} is {value}")


class Sides:
    """A ``local`` registry named east and a ``remote`` registry named west.

    Everything that the methods start is stopped at the end of the ``async with`` block.

    Args:
        directory: Where the registries store their data.
        with_remote: Whether to start the remote registry. Without it, pass ``--remote`` to each bridge.
    """

    registry_type, bridge_type = RegistryProcess, BridgeProcess
    times = TIMES

    def __init__(self, directory: Path, *, with_remote: bool = True) -> None:
        self._directory = directory
        self._with_remote = with_remote
        self._stack = contextlib.AsyncExitStack()
        self._ports = {side: (free_port(1000), free_port()) for side in ("local", "remote")}

    async def __aenter__(self):
        try:
            await self.start_registry("local")
            if self._with_remote:
                await self.start_registry("remote")
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(self, *exc) -> None:
        await self._stack.__aexit__(*exc)

    async def start_registry(self, side: str, *flags: str) -> RegistryProcess:
        """Start the ``local`` or ``remote`` registry. After a restart, it has the same ports and data."""
        http, session = self._ports[side]
        ports = (f"--http-port={http}", f"--grpc-port={http + 1000}", f"--session-port={session}")
        registry = self.registry_type(
            self._directory / side, *self.times, "--host=127.0.0.1", "--nacos-grpc=true", *ports, *flags
        )
        setattr(self, side, await self._stack.enter_async_context(registry))
        return registry

    async def client(self, registry: RegistryProcess) -> Client:
        return await self._stack.enter_async_context(Client(registry.address, http_port=registry.http_port))

    @property
    def flags(self) -> list[str]:
        """The flags that connect a bridge to both sides. A flag that is repeated later takes precedence."""
        return [
            f"--registry=127.0.0.1:{self._ports['local'][1]}",
            f"--registry-http-port={self._ports['local'][0]}",
            f"--remote=127.0.0.1:{self._ports['remote'][0]}",
            *("--name=east", "--remote-name=west", "--poll-interval=0.2"),
        ]

    async def bridge(self, *flags: str, ready: bool = True) -> BridgeProcess:
        """Start a bridge, and wait until it is ready or, with ``ready=False``, until its port is open."""
        return await self._start_bridge(self.bridge_type(*self.flags, *flags), ready=ready)

    async def bridge_process(self, *flags: str, ready: bool = True) -> BridgeProcess:
        """Like `bridge`, but start a process even if a subclass runs its other bridges in-process."""
        return await self._start_bridge(BridgeProcess(*self.flags, *flags), ready=ready)

    async def dry_run(self, *flags: str) -> tuple[int, str, str]:
        """Return the exit status, standard output, and standard error of a bridge's dry run."""
        return await run_to_completion(*COMMAND, *self.flags, *flags, "--dry-run")

    async def _start_bridge(self, bridge: BridgeProcess, *, ready: bool) -> BridgeProcess:
        await self._stack.enter_async_context(bridge)
        await (bridge.wait_ready() if ready else bridge.wait_for_log_event("started"))
        return bridge


async def run_to_completion(*argv: str) -> tuple[int, str, str]:
    """Run a command, and return its exit status, standard output, and standard error."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ROLLBOOK_")}
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *argv, env=environment | loopback.environment(), stdout=pipe, stderr=pipe
    )
    try:
        output, errors = await process.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    return process.returncode, output.decode(), errors.decode()

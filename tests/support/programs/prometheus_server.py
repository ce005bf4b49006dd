"""Runs a real Prometheus server.

The Debian package is only extracted, because installing it would start a service on port 9090.
"""

import asyncio
import contextlib
import shutil
from pathlib import Path

import aiohttp
import yaml
from tests.support.network.ports import free_port
from tests.support.programs.debian_packages import unpacked
from tests.support.timeouts import TIMEOUT


def program() -> Path:
    """Return the Prometheus binary from ``PATH``, falling back to the Debian package.

    Raises:
        NoPackage: Prometheus is not installed and could not be downloaded.
    """
    installed = shutil.which("prometheus")
    return Path(installed) if installed is not None else unpacked("prometheus") / "usr/bin/prometheus"


class Prometheus:
    """A client for a running Prometheus server."""

    def __init__(self, url: str, http: aiohttp.ClientSession) -> None:
        self._url = url
        self._http = http

    async def get(self, path: str):
        async with self._http.get(self._url + path) as response:
            return (await response.json())["data"]

    async def targets(self) -> dict[str, dict[str, str]]:
        """Return the labels of each discovered target before relabeling, keyed by address."""
        found = await self.get("/api/v1/targets")
        everything = [*found["activeTargets"], *found["droppedTargets"]]
        return {t["discoveredLabels"]["__address__"]: t["discoveredLabels"] for t in everything}

    async def until(self, condition, timeout: float = TIMEOUT):
        """Poll the targets until a condition holds, and return them."""
        async with asyncio.timeout(timeout):
            while not condition(targets := await self.targets()):
                await asyncio.sleep(0.1)
        return targets


@contextlib.asynccontextmanager
async def running(binary: Path, directory: Path, *scrapes: dict):
    """Run Prometheus with these scrape configurations until the block exits."""
    port = free_port()
    config = directory / "prometheus.yml"
    config.write_text(yaml.safe_dump({"scrape_configs": list(scrapes)}))
    with (directory / "prometheus.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            str(binary),
            f"--config.file={config}",
            f"--storage.tsdb.path={directory / 'data'}",
            f"--web.listen-address=127.0.0.1:{port}",
            cwd=directory,
            stdout=log,
            stderr=log,
        )
    try:
        async with aiohttp.ClientSession() as http:
            await _ready(process, f"http://127.0.0.1:{port}", http, directory / "prometheus.log")
            yield Prometheus(f"http://127.0.0.1:{port}", http)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _ready(process, url: str, http: aiohttp.ClientSession, log: Path) -> None:
    async with asyncio.timeout(TIMEOUT):
        while True:
            assert process.returncode is None, log.read_text()
            with contextlib.suppress(aiohttp.ClientError):
                async with http.get(f"{url}/-/ready") as response:
                    if response.status == 200:
                        return
            await asyncio.sleep(0.1)

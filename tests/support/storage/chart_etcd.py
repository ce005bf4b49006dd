"""Real etcd members that are prepared and started the way the Helm chart does it."""

import asyncio
import contextlib
import functools
import json
import os
import re
import sys
from pathlib import Path

import aiohttp
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT

from clusters.testbed import Testbed
from rollbook.errors import Problem
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess
from rollbook_registry.storage.etcd.store import EtcdStore

RUN = "from rollbook_registry.tools.etcd.cli import main; main()"

HOSTS = "127.0.1.{ordinal}"
"""All of 127.0.0.0/8 is loopback."""

TEST_SETTINGS = {"unsafe-no-fsync": True, "heartbeat-interval": 50, "election-timeout": 500}


@functools.cache
def program() -> Path:
    """Return the etcd that the chart installs. The first call may build it, which takes minutes."""
    return Testbed().chart_etcd()


class Members:
    """Members, each with its own address, that ``rollbook-etcd`` prepares and etcd runs.

    Args:
        directory: The directory for their files.
        count: The number of members.
        settings: The equivalent of the chart value ``etcd.settings``.
        environment: Additional environment variables for etcd.
    """

    def __init__(self, directory, count=3, *, settings=None, environment=None) -> None:
        self.settings = TEST_SETTINGS | (settings or {})
        self.environment = environment or {}
        self.directory = directory
        self.count = count
        self.secret = directory / "secret"
        self.secret.write_text("what they all know\n")
        self.ports = {name: free_port() for name in ("client", "peer", "metrics")}
        self.processes: dict[int, asyncio.subprocess.Process] = {}
        self.certificates = directory / "client"

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exc: object) -> None:
        for process in self.processes.values():
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    @property
    def urls(self):
        return tuple(f"https://127.0.1.{n}:{self.ports['client']}" for n in range(self.count))

    async def prepare(self, ordinal):
        """Run ``rollbook-etcd member`` for one member and return its standard error."""
        process = await asyncio.create_subprocess_exec(
            *(
                sys.executable,
                "-c",
                RUN,
                "member",
                self.directory / f"conf-{ordinal}",
            ),
            *("--peer-secret-file", self.secret, "--data-dir", self.data(ordinal), "--hosts", HOSTS),
            *("--members", str(self.count), "--ordinal", str(ordinal), "--listen", f"127.0.1.{ordinal}"),
            *(word for name, port in self.ports.items() for word in (f"--{name}-port", str(port))),
            *("--settings", json.dumps(self.settings)),
            stderr=asyncio.subprocess.PIPE,
        )
        self.processes[-1 - ordinal] = process
        _, errors = await process.communicate()
        assert process.returncode == 0, errors.decode()
        return errors.decode()

    def data(self, ordinal):
        return self.directory / f"data-{ordinal}"

    async def start(self, *ordinals):
        """Prepare and start members concurrently, and return the output of each preparation."""

        async def one(ordinal):
            output = await self.prepare(ordinal)
            await self.run(ordinal)
            return output

        return await asyncio.gather(*map(one, ordinals))

    async def run(self, ordinal):
        """Start a prepared member."""
        with (self.directory / f"log-{ordinal}").open("ab") as log:
            self.processes[ordinal] = await asyncio.create_subprocess_exec(
                program(),
                f"--config-file={self.directory / f'conf-{ordinal}' / 'etcd.json'}",
                stdout=log,
                stderr=log,
                env=os.environ | self.environment,
            )

    async def kill(self, ordinal):
        self.processes[ordinal].kill()
        await self.processes[ordinal].wait()

    async def ready(self, *ordinals):
        """Wait until members report ready at the kubelet's probe address."""
        async with aiohttp.ClientSession() as http, asyncio.timeout(TIMEOUT):
            for ordinal in ordinals:
                while True:
                    assert self.processes[ordinal].returncode is None, (
                        self.directory / f"log-{ordinal}"
                    ).read_text()
                    with contextlib.suppress(aiohttp.ClientError):
                        async with http.get(
                            f"http://127.0.1.{ordinal}:{self.ports['metrics']}/readyz"
                        ) as answer:
                            if answer.status == 200:
                                break
                    await asyncio.sleep(0.1)

    def read_log(self, ordinal):
        lines = (self.directory / f"log-{ordinal}").read_text().splitlines()
        return [json.loads(line) for line in lines if line.startswith("{") and line.endswith("}")]

    def measure_memory(self, ordinal):
        """Return a member's anonymous memory in bytes. The kernel can evict the pages of its database."""
        status = Path(f"/proc/{self.processes[ordinal].pid}/status").read_text()
        return int(re.search(r"RssAnon:\s+(\d+) kB", status)[1]) * 1024

    async def issue_access(self):
        """Return a registry's connection settings, with a certificate from the same secret."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", RUN, "certificate", self.certificates),
            *("--peer-secret-file", self.secret),
        )
        assert await process.wait() == 0
        return EtcdAccess(
            endpoints=self.urls,
            ca_file=self.certificates / "ca.crt",
            certificate_file=self.certificates / "tls.crt",
            key_file=self.certificates / "tls.key",
        )

    @contextlib.asynccontextmanager
    async def store(self, **options):
        """Open a registry's store. Yield it together with the records that it has received."""
        store = EtcdStore(await self.issue_access(), prefix="/rollbook/", directory=None, **options)
        found = {}
        await store.open_store(lambda changes: found.update({c.key: c.value for c in changes}))
        try:
            yield store, found
        finally:
            await store.close()


async def write_with_retries(store, change):
    """Retry a write until it succeeds, because a leader election may be in progress."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            try:
                return await store.write_batch([change])
            except Problem as problem:
                assert problem.status == 503, problem  # noqa: PT017  # only 503 is temporary
                await asyncio.sleep(0.1)

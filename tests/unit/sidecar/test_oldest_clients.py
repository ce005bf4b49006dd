"""Runs the sidecar, the SDK, and the CLI of the oldest supported version against the current registry."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess, RegistryProcess
from tests.support.timeouts import TIMEOUT

from rollbook import Client, Entry

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

OLDEST_COMMIT = "7b3767a"
PACKAGES = ("client", "sidecar")
STOCK = [Entry(service="stock", ip="127.0.0.1", port=port) for port in (1, 2)]

SDK_PROGRAM = """
import asyncio
from rollbook import Client, Entry

async def main():
    async with Client(sys.argv[1]) as client:
        stock = await client.subscribe("stock")
        async with client.register(Entry(service="stock", ip="127.0.0.1", port=2)):
            while len(stock.view.instances) < 2:
                await asyncio.sleep(0.02)
            print(sorted(instance.port for instance in stock.view.instances))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def old_python(tmp_path_factory):
    """Return a function that makes the command line for a program that imports the old packages."""
    archive = tmp_path_factory.mktemp("oldest") / "old.zip"
    command = ["git", "archive", f"--output={archive}", OLDEST_COMMIT, *PACKAGES]
    if subprocess.run(command, cwd=Path(__file__).parents[3], check=False).returncode:
        assert not os.environ.get("CI"), "the workflow must check out the full history"
        pytest.skip(f"this checkout does not contain commit {OLDEST_COMMIT}")
    paths = [f"{archive}/{name}" for name in PACKAGES]
    prelude = f"import sys; sys.path[:0] = {paths}; import rollbook; assert 'old.zip' in rollbook.__file__\n"
    return lambda program, *arguments: (sys.executable, "-c", prelude + program, *arguments)


@pytest.fixture
async def registry(tmp_path):
    async with RegistryProcess(tmp_path, "--host=127.0.0.1", "--beat-interval=1s") as process:
        yield process


@pytest.fixture
async def client(registry):
    async with Client(registry.address) as client, client.register(STOCK[0]):
        yield client


async def run(command):
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


async def fetch(port, path):
    async with aiohttp.request("GET", f"http://127.0.0.1:{port}{path}", raise_for_status=True) as response:
        return await response.json()


async def test_the_oldest_sidecar_registers_sends_heartbeats_receives_pushes_and_drains(
    old_python, registry, client
):
    orders, lookup_port, hooks_port = await client.subscribe("orders"), free_port(), free_port()

    async def wait_for_orders(*health):
        async def read():
            return tuple(instance.healthy for instance in orders.view.instances)

        await until(read, lambda seen: seen == health, f"the health of the instances is {health}")

    async def count_stock():
        return len((await fetch(lookup_port, "/services/stock"))["instances"])

    async def start_application():
        return await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", application_port)

    application_port = free_port()
    command = old_python(
        "from rollbook_sidecar.cli import main; main()",
        *(f"--registry={registry.address}", f"--lookup-port={lookup_port}", f"--hooks-port={hooks_port}"),
        *("--service=orders", "--ip=127.0.0.1", f"--ports={application_port}", "--check-interval=0.1"),
        *("--linger=0", "--reread-interval=3600"),  # only a push can then update a list
    )
    async with LoggedProcess(*command) as sidecar:
        # The results of the health checks reach the registry in heartbeats.
        async with await start_application():
            await wait_for_orders(True)
        await wait_for_orders(False)
        async with await start_application():
            await wait_for_orders(True)

            await until(count_stock, lambda count: count == 1, "the first list arrives")
            client.put(STOCK[1])
            await until(count_stock, lambda count: count == 2, "the push arrives")
            assert (await fetch(registry.http_port, "/installation"))["sidecars"] == {
                "0": {"unidentified": 1}
            }

            assert (await fetch(hooks_port, "/drain/wait"))["outcome"] == "acknowledged"
            assert [instance.healthy for instance in orders.view.instances] == [False]
    await wait_for_orders()
    assert sidecar.process.returncode == 0
    assert [entry for entry in sidecar.log if entry["level"] == "error"] == []
    assert registry.logged_errors() == []


@pytest.mark.usefixtures("client")
async def test_the_oldest_sdk_registers_and_receives_pushes(old_python, registry):
    assert await run(old_python(SDK_PROGRAM, registry.address)) == "[1, 2]\n"


async def test_the_oldest_cli_reads_and_changes_instances(old_python, registry, client):
    stock = await client.subscribe("stock")

    async def is_enabled():
        return any(instance.enabled for instance in stock.view.instances)

    async def rollbook(*arguments):
        return await run(
            old_python("from rollbook.cli import main; main()", "--at", registry.url, *arguments)
        )

    assert "stock" in await rollbook("services")
    for command in ("get", "stock"), ("explain", "stock", "127.0.0.1:1"), ("events", "stock"):
        assert "127.0.0.1:1" in await rollbook(*command)
    await rollbook("offline", "stock", "127.0.0.1:1")
    await until(is_enabled, lambda seen: not seen, "the instance is offline")
    await rollbook("online", "stock", "127.0.0.1:1")
    await until(is_enabled, bool, "the instance is online")

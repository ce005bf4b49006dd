"""Tests for running a command whenever a watched service or configuration changes."""

import asyncio
import contextlib
import json
import sys

import pytest
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import TIMEOUT

pytestmark = pytest.mark.slow

# Each run prints its whole standard input as one line.
PRINT = "import json, sys; print(json.dumps(sys.stdin.read()), flush=True)"


@contextlib.asynccontextmanager
async def running(registry, *arguments):
    """Run ``rollbook`` with a child command that echoes its input.

    Yields a function that returns the child's next input, and the stderr stream of ``rollbook``.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "rollbook_cli", *arguments, "--at", registry.url,
        "--", sys.executable, "-c", PRINT,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip

    async def read():
        async with asyncio.timeout(TIMEOUT):
            return json.loads(await process.stdout.readline())

    try:
        yield read, process.stderr
    finally:
        process.terminate()
        await process.wait()


async def test_command_runs_on_each_change_once_the_registry_has_settled(start):
    registry = await start(heartbeat_interval=0.5, unhealthy_after=4, remove_after=5)
    client = await registry.client()
    async with running(registry, "watch", "orders") as (read, _):
        async with client.register(an_entry()):
            (found,) = json.loads(await read())
            assert (found["settled"], [each["port"] for each in found["instances"]]) == (True, [8080])
        (found,) = json.loads(await read())
        assert found["instances"] == []


async def test_command_runs_on_each_published_version(registry):
    async with running(registry, "config", "watch", "a.yaml") as (read, errors):
        assert await errors.readline() == b"Waiting for a.yaml to be created\n"
        for text in ("a: 1\n", "a: 2\n"):
            await registry.request("PUT", "/configs/a.yaml", data=text.encode())
            assert await read() == text
            await registry.request("DELETE", "/configs/a.yaml")

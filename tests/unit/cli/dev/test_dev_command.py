"""Tests for ``rollbook dev`` with real processes, covering the application's environment and cleanup."""

import asyncio
import contextlib
import json
import os
import signal
import sys

import aiohttp
import pytest
from click.testing import CliRunner
from tests.support.network.ports import free_port, is_free
from tests.support.timeouts import LONG_TIMEOUT

from rollbook_cli.commands import main
from rollbook_cli.dev import command as dev

pytestmark = pytest.mark.slow

SERVER = (
    "import sys; from http.server import *; "
    "ThreadingHTTPServer(('127.0.0.1', int(sys.argv[1])), SimpleHTTPRequestHandler).serve_forever()"
)


@contextlib.asynccontextmanager
async def rollbook_dev(tmp_path, *arguments):
    """Run ``rollbook dev``, and check afterward that it has removed its temporary files."""
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "rollbook_cli", "dev", *arguments,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        env={**os.environ, "TMPDIR": str(temporary)},
    )  # fmt: skip
    try:
        async with asyncio.timeout(LONG_TIMEOUT):
            yield process
            while any(temporary.iterdir()):
                await asyncio.sleep(0.05)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.communicate()


async def read_until(process, *expected):
    """Read stderr until all expected lines have appeared, and map each line's first word to its second."""
    missing, found = {*expected}, {}
    while missing:
        line = (await process.stderr.readline()).decode().strip()
        assert line, f"the process exited without printing {missing}"
        missing.discard(line)
        found[line.split()[0]] = line.split()[1]
    return found


async def fetch(url):
    async with aiohttp.ClientSession() as http, http.get(url) as response:
        return await response.text()


async def wait_for_instances(url, count):
    """A sidecar can report that its application is healthy before the registry has registered it."""
    while len(instances := json.loads(await fetch(url))["instances"]) < count:
        await asyncio.sleep(0.05)
    return instances


async def test_instances_are_registered_and_all_processes_exit_after_sigkill(tmp_path):
    http_port, port = free_port(), free_port()
    configs = tmp_path / "configs"
    configs.mkdir()
    (configs / "app.yaml").write_text("a: 1")
    async with rollbook_dev(
        tmp_path, "--name", "orders", "--instances", "2", "--registry-port", str(http_port),
        "--port", str(port), "--configs", str(configs), "--", sys.executable, "-c", SERVER, "{port}",
    ) as process:  # fmt: skip
        shown = await read_until(process, "orders-1 is healthy", "orders-2 is healthy")
        assert shown["registry"] == f"http://127.0.0.1:{http_port}/"
        listed = await wait_for_instances(f"{shown['registry']}services/orders", 2)
        assert {each["instance_id"] for each in listed} == {"orders-1", "orders-2"}
        (configs / "app.yaml").write_text("a: 22")
        await read_until(process, "app.yaml published")
        assert await fetch(f"{shown['registry']}configs/app.yaml") == "a: 22"
        # Rename the file into place, so that it is never seen half written.
        (tmp_path / "saved").write_text("a: 1\na: 2\n", encoding="utf-16")
        (tmp_path / "saved").rename(configs / "app.yaml")
        await read_until(
            process,
            "Converted app.yaml from UTF-16 to UTF-8",
            'Warning: app.yaml: line 2, column 1: duplicate key "a", first defined on line 1',
            "app.yaml published",
        )
        process.kill()
        ports = [http_port, *(each["port"] for each in listed)]
        while not all(map(is_free, ports)):
            await asyncio.sleep(0.05)


async def test_application_receives_addresses_and_keeps_its_output_and_exit_code(tmp_path):
    program = (
        "import json, os, sys; print(json.dumps({n: v for n, v in os.environ.items() if n == 'PORT' or "
        "n.startswith('ROLLBOOK_')}), end=''); sys.exit(3)"
    )
    async with rollbook_dev(
        tmp_path, "-n", "staging", "--registry-port", str(free_port()), "--", sys.executable, "-c", program
    ) as process:
        output, messages = await process.communicate()
        assert process.returncode == 3, messages.decode()
        variables = json.loads(output)
        assert variables["ROLLBOOK_NAMESPACE"] == "staging"
        assert variables["ROLLBOOK_AT"] + "/" in messages.decode()
        assert variables["ROLLBOOK_SIDECAR"] + "/" in messages.decode()
        assert f"127.0.0.1:{variables['PORT']}/" in messages.decode()


async def test_ctrl_c_stops_an_application_that_uses_an_existing_registry(tmp_path, registry):
    async with rollbook_dev(
        tmp_path,
        "--at",
        registry.url,
        "--port",
        str(free_port()),
        "--",
        sys.executable,
        "-c",
        SERVER,
        "{port}",
    ) as process:
        await read_until(process, "app is healthy")
        await wait_for_instances(f"{registry.url}/services/app", 1)
        process.send_signal(signal.SIGINT)
        assert await process.wait() == 130


async def test_unreachable_registry_is_reported(tmp_path):
    url = f"http://127.0.0.1:{free_port()}"
    async with rollbook_dev(tmp_path, "--at", url) as process:
        advice = "Check that the server is running and listens on this address and port"
        await read_until(process, f"Warning: cannot reach {url}: connection refused. {advice}")
        process.terminate()


def test_invalid_options_are_rejected_before_startup(monkeypatch):
    def run(*arguments):
        result = CliRunner().invoke(main, ["dev", *arguments])
        return result.exit_code, result.stderr

    status, error = run("--", "no-such-program")
    assert (status, "'no-such-program'" in error) == (2, True)
    status, error = run("--instances", "2")
    assert (status, "requires a command" in error) == (2, True)
    status, error = run("--name", "a b", "--", "true")
    assert (status, "--name" in error) == (2, True)
    monkeypatch.setattr(dev, "find_missing_modules", lambda _: ["grpc"])
    status, error = run("--", "true")
    assert (status, "pip install '.[registry,sidecar]'" in error) == (1, True)

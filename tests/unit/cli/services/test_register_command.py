"""Tests for ``rollbook register --port``, which keeps an instance registered while a command runs."""

import asyncio
import signal
import sys

import pytest
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import TIMEOUT, until

from rollbook.model.records import Check
from rollbook_cli.processes.children import ProcessGuard
from rollbook_cli.services import register_and_run_app as running_instance

pytestmark = pytest.mark.slow

APPLICATION = """
import json, signal, sys, threading, urllib.request
from http.server import HTTPServer, SimpleHTTPRequestHandler

def end(*_):
    with urllib.request.urlopen(sys.argv[2] + '/services/orders') as answer:
        print(len(json.load(answer)['instances']), 'listed', flush=True)
    threading.Thread(target=server.shutdown).start()

server = HTTPServer(('127.0.0.1', int(sys.argv[1])), SimpleHTTPRequestHandler)
signal.signal(signal.SIGTERM, end)
signal.signal(signal.SIGINT, end)
server.serve_forever()
"""


@pytest.fixture
async def start_command():
    """Yield a function that starts ``rollbook``, and kill any remaining processes after the test."""
    processes = []

    async def start_command(*arguments):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "rollbook_cli", *arguments,
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        processes.append(process)
        return process

    yield start_command
    for process in processes:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def finish(process):
    async with asyncio.timeout(TIMEOUT):
        output, errors = await process.communicate()
    return process.returncode, output.decode(), errors.decode()


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.thorough)])
async def test_instance_is_deregistered_before_the_command_is_terminated(
    cli, registry, start_command, number
):
    port = free_port()
    process = await start_command(
        "register", "orders", "--port", str(port), "-m", "version=2", "--at", registry.url,
        "--", sys.executable, "-c", APPLICATION, str(port), registry.url,
    )  # fmt: skip
    async with asyncio.timeout(TIMEOUT):
        for line in (f"orders is registered as 127.0.0.1:{port}\n", "orders is healthy\n"):
            assert (await process.stderr.readline()).decode() == line
    await cli("wait", "orders", "--at", registry.url)
    (found,) = (await registry.request("GET", "/services/orders"))[1]["instances"]
    assert (found["port"], found["ephemeral"]) == (port, True)
    assert found["metadata"] == {"version": "2"}
    process.send_signal(number)
    assert await finish(process) == (128 + number, "0 listed\n", "")


async def test_exit_code_and_output_are_passed_through(registry, start_command):
    program = "import sys; print(sys.argv[1]); sys.exit(3)"
    process = await start_command(
        "register", "orders", "--port", "1", "--at", registry.url, "--", sys.executable, "-c", program, "--x"
    )
    status, output, _ = await finish(process)
    assert (status, output) == (3, "--x\n")
    assert (await registry.request("GET", "/services/orders"))[1]["instances"] == []


async def test_command_is_not_started_if_registration_is_rejected(registry, start_command):
    await registry.request("PUT", "/namespaces/full", json={"max_instances": 0})
    process = await start_command(
        "register", "orders", "--port", "1", "-n", "full", "--at", registry.url, "--", "echo", "started"
    )
    status, output, errors = await finish(process)
    assert (status, output) == (1, "")
    assert errors.startswith("Error: ")
    assert "full" in errors


async def test_a_rejection_after_the_command_has_started_is_reported_and_retried(
    registry, monkeypatch, capsys
):
    monkeypatch.setattr(running_instance, "REGISTRATION_TIMEOUT", 0)
    monkeypatch.setattr(running_instance, "REFUSAL_RETRY_INTERVAL", 0.05)
    await registry.request("PUT", "/namespaces/full", json={"max_instances": 0})
    client, entry = await registry.client(), an_entry(namespace="full")
    async with ProcessGuard() as guard:
        instance = running_instance.RunningInstance(
            client, entry, Check(type="none"), guard, ["sleep", "300"]
        )
        running = asyncio.create_task(instance.run())
        await until(lambda: "Registration of orders was rejected" in capsys.readouterr().err)
        await registry.request("PUT", "/namespaces/full", json={"max_instances": 1})
        await until(lambda: "orders is registered" in capsys.readouterr().err)
        assert len((await registry.request("GET", "/services/orders?namespace=full"))[1]["instances"]) == 1
        await until(lambda: instance._application)
        instance.kill()
        await running


async def test_command_is_not_started_without_credentials(start, start_command):
    registry = await start(auth="users")
    process = await start_command(
        "register", "orders", "--port", "1", "--at", registry.url, "--", "echo", "a"
    )
    status, output, errors = await finish(process)
    assert (status, output) == (1, "")
    assert errors.endswith("--token-file, or run `rollbook login`\n")


@pytest.mark.thorough
async def test_connection_errors_name_the_cause_and_the_next_step(start, start_command, tmp_path):
    plain = await start()
    secure = await start(data_dir=tmp_path / "second", **Authority(tmp_path).settings())
    for url, expected in (
        (f"http://127.0.0.1:{free_port()}", "connection refused. Check that the server is running"),
        (f"https://127.0.0.1:{plain.server.http_port}", f"does not use TLS, connect to {plain.url};"),
        (f"https://127.0.0.1:{secure.server.http_port}", "--registry-ca FILE"),
    ):
        process = await start_command("register", "orders", "--port", "1", "--at", url)
        async with asyncio.timeout(TIMEOUT):
            line = (await process.stderr.readline()).decode()
        assert line.startswith(f"cannot reach {url}: ")
        assert expected in line

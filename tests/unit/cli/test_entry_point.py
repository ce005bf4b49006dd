"""Tests the CLI through its real entry point, which makes imports lazy."""

import asyncio
import json
import os
import socket
import subprocess
import sys

import pytest
from tests.support.programs.inspected_process import InspectedProcess
from tests.support.timeouts import LONG_TIMEOUT

pytestmark = pytest.mark.slow

RUN_COMMANDS = """
import contextlib, importlib, io, json, sys

main = importlib.import_module(sys.argv[1]).main
results = []
for arguments in json.load(sys.stdin):
    sys.argv, output = ["rollbook", *arguments], io.TextIOWrapper(io.BytesIO(), write_through=True)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        try:
            main()
        except SystemExit as end:
            results.append([arguments, end.code, output.buffer.getvalue().decode()])
print(json.dumps({"results": results, "modules": list(sys.modules)}))
"""

LIST_COMMANDS = """
import asyncio
import json
from rollbook_cli.commands import main

def walk(command, *path):
    yield path
    for name, child in getattr(command, "commands", {}).items():
        yield from walk(child, *path, name)

print(json.dumps(list(walk(main))))
"""


def run_python(*arguments, **options):
    return subprocess.check_output([sys.executable, *arguments], text=True, timeout=LONG_TIMEOUT, **options)


def run_commands(module, commands):
    return json.loads(run_python("-c", RUN_COMMANDS, module, input=json.dumps(commands)))


def test_every_command_has_the_same_help_and_usage_errors_as_with_eager_imports():
    paths = json.loads(run_python("-c", LIST_COMMANDS))
    commands = [[*path, option] for path in paths for option in ("--help", "--no-such-option")]
    results = run_commands("rollbook_cli.__main__", commands)["results"]
    assert [status for _, status, _ in results] == [0, 2] * len(paths)
    assert results == run_commands("rollbook_cli.commands", commands)["results"]


@pytest.fixture
def refused_port():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


def test_get_loads_only_what_it_uses(refused_port):
    report = run_commands("rollbook_cli.__main__", [["get", "orders", "--at", f"127.0.0.1:{refused_port}"]])
    [(_, status, output)] = report["results"]
    assert (status, "cannot reach" in output) == (1, True)
    assert not {"aiohttp.web", "cryptography", "rollbook.client", "structlog", "yaml"} & {*report["modules"]}
    assert len(report["modules"]) < 450  # Eager imports load about 600.


def test_shell_completion_lists_subcommands():
    variables = {
        "_ROLLBOOK_COMPLETE": "bash_complete",
        "COMP_WORDS": "rollbook config rollb",
        "COMP_CWORD": "2",
    }
    code = "import sys; from rollbook_cli.__main__ import main; sys.argv = ['rollbook']; main()"
    assert run_python("-c", code, env=os.environ | variables) == "plain,rollback\n"


SESSION = """
config put app.yaml {directory}/app.yaml
config set app.yaml a 2
config get app.yaml
config list -o yaml
config describe app.yaml
config history app.yaml
config search a
config clients app.yaml
config export {directory}/configs.zip
config import {directory}/configs.zip --yes
get
get orders -o json
describe orders
explain orders
events
timeline
export
namespaces list
cluster
whoami
version
doctor
"""


@pytest.mark.thorough
async def test_commands_have_the_same_exit_status_as_with_eager_imports(tmp_path):
    statuses = []
    for module in ("rollbook_cli.__main__", "rollbook_cli.commands"):
        directory = tmp_path / module
        directory.mkdir()
        (directory / "app.yaml").write_text("a: 1\n")
        flags = ("--auth", "none", "--data-dir", directory / "data", "--grpc-port", 0, "--session-port", 0)
        async with InspectedProcess("rollbook_registry.app.cli", "--http-port", 0, *flags) as registry:
            address = f"127.0.0.1:{(await registry.wait_for_log_event('serving'))['http']}"
            lines = SESSION.format(directory=directory).strip().splitlines()
            commands = [["--at", address, *line.split()] for line in lines]
            results = (await asyncio.to_thread(run_commands, module, commands))["results"]
        assert [result for result in results if result[1] == 2] == []  # usage errors
        statuses.append([status for _, status, _ in results])
    assert statuses[0] == statuses[1]

"""Tests for shell completion, with names from a real registry."""

import asyncio
import os
import shutil
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry

from rollbook_cli import completion
from rollbook_cli.commands import main
from rollbook_cli.connection.api_client import open_http

SCRIPT = """
source <(rollbook completion bash)
COMP_LINE=$1 COMP_POINT=${#1}
_rollbook_completion rollbook
printf '%s\n' "${COMPREPLY[@]}"
"""


async def complete(line, at):
    """Return the completions that Bash offers with the cursor at the end of ``line``."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    process = await asyncio.create_subprocess_exec(
        *("bash", "--norc", "-c", SCRIPT, "bash", line),
        env=os.environ | {"PATH": path, "ROLLBOOK_AT": at},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    output, errors = await process.communicate()
    assert errors == b""
    return output.decode().split()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("bash") is None, reason="bash is not installed")
@pytest.mark.thorough
async def test_bash_completes_commands_services_and_instances(registry):
    client = await registry.client()
    pod = an_entry(service="orders", owner="u1", instance_id="orders:8080:orders-7c9d")
    async with client.register(pod, an_entry(service="orders-db"), an_entry(service="stock", namespace="a")):
        assert await complete("rollbook sett", registry.url) == ["settings"]
        assert await complete("rollbook get --unh", registry.url) == ["--unhealthy"]
        assert await complete("rollbook get ", registry.url) == ["orders", "orders-db"]
        assert await complete("rollbook get orders ord", registry.url) == ["orders-db"]
        assert await complete("rollbook get -n a ", registry.url) == ["stock"]
        assert await complete("rollbook -n a explain st", registry.url) == ["stock"]
        assert await complete("rollbook explain orders ", registry.url) == ["orders-7c9d"]
        # Bash replaces only the text after the last colon.
        assert await complete("rollbook offline orders 10.0.0.1:80", registry.url) == ["8080"]
        assert await complete("rollbook get ", f"127.0.0.1:{free_port()}") == []


async def test_a_slow_import_does_not_use_up_the_timeout(registry, monkeypatch):
    def open_slowly(tls):
        loop = asyncio.get_running_loop()
        now = loop.time
        loop.time = lambda: now() + 2 * completion.TIMEOUT
        return open_http(tls)

    monkeypatch.setattr(completion, "open_http", open_slowly)
    variables = {"_ROLLBOOK_COMPLETE": "fish_complete", "COMP_WORDS": "rollbook get o", "COMP_CWORD": "o"}
    client = await registry.client()
    async with client.register(an_entry()):
        result = await asyncio.to_thread(
            CliRunner().invoke, main, [], prog_name="rollbook", env=variables | {"ROLLBOOK_AT": registry.url}
        )
    assert "orders" in result.output


@pytest.mark.parametrize("shell", ["zsh", "fish"])
async def test_zsh_and_fish_complete_commands_and_names(registry, shell):
    """Pass the command line and the current word in environment variables, as the shell scripts do."""

    async def complete(line):
        position = line.rpartition(" ")[2] if shell == "fish" else str(line.count(" "))
        variables = {"_ROLLBOOK_COMPLETE": f"{shell}_complete", "COMP_WORDS": line, "COMP_CWORD": position}
        result = await asyncio.to_thread(
            CliRunner().invoke, main, [], prog_name="rollbook", env=variables | {"ROLLBOOK_AT": registry.url}
        )
        lines = result.output.splitlines()
        # For zsh, each completion takes three lines: type, name and description.
        return (
            lines[1::3] if shell == "zsh" else [each.partition(",")[2].partition("\t")[0] for each in lines]
        )

    client = await registry.client()
    async with client.register(an_entry(), an_entry(service="stock", namespace="shop")):
        await registry.request("PUT", "/configs/stock.yaml?namespace=shop", data=b"a: 1")
        assert await complete("rollbook sett") == ["settings"]
        assert await complete("rollbook get o") == ["orders"]
        assert await complete("rollbook get --namespace ") == ["public", "shop"]
        assert await complete("rollbook namespace get s") == ["shop"]
        assert await complete("rollbook explain orders 10.") == ["10.0.0.1:8080"]
        assert await complete("rollbook config get -n shop ") == ["stock.yaml"]


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script_is_printed_for_each_shell(shell):
    result = CliRunner().invoke(main, ["completion", shell])
    assert (result.exit_code, f"{shell}_complete" in result.output) == (0, True)
    assert f"_ROLLBOOK_COMPLETE={shell}_complete" in result.stdout


@pytest.mark.slow
async def test_names_are_completed_for_the_type_on_the_command_line(cli, registry):
    await registry.request("PUT", "/configs/orders.yaml", data=b"a: 1")
    await registry.request(
        "POST", "/services/orders/instances?namespace=n1", json={"ip": "10.0.0.1", "port": 1}
    )
    await registry.request("PUT", "/namespaces/n1", json={"title": "生产"})
    await registry.request("PUT", "/namespaces/n2", json={"title": "a; b"})
    for line, names in {
        "get cm ": ["orders.yaml"],
        "describe cm/o": ["cm/orders.yaml"],
        "get ns n": ["n1", "n2"],
        "get -n t": ["title:生产"],
        "get -n title:生产 svc ": ["orders"],
    }.items():
        variables = {"_ROLLBOOK_COMPLETE": "bash_complete", "COMP_WORDS": f"rollbook {line}"}
        result = await cli(prog_name="rollbook", env=variables | {"ROLLBOOK_AT": registry.url})
        assert result.stdout.split() == [f"plain,{name}" for name in names], line

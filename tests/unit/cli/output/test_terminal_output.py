"""Tests that the CLI escapes control characters from the server, but does not alter redirected content."""

import json
import re
import sys
from urllib.parse import urlencode

import pytest
import yaml
from aiohttp import web
from aiohttp.test_utils import TestServer
from tests.support.configs.manifests import Cli
from tests.support.programs.terminal import TerminalProcess

pytestmark = pytest.mark.slow

TEXT = "evil\x1b[35m\x1b]0;title\x07\x9b2J\r\x08\x7f\u202e!"
SHOWN = "evil<1B>[35m<1B>]0;title<07><9B>2J<0D><08><7F><202E>!"
UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]")
OWN_COLORS = re.compile(r"\x1b\[(?:0|1|3[1236])m")
CONTENT = f"a={TEXT}\r\nb=\t2\r\n".encode()
KEY = "10.0.0.1:80:DEFAULT"
ROLLBOOK = (sys.executable, "-m", "rollbook_cli")


@pytest.fixture
async def registry(start):
    registry = await start()
    for method, path, body in (
        ("POST", "/services/orders/instances", {"ip": "10.0.0.1", "port": 80, "metadata": {"a": TEXT}}),
        ("POST", f"/services/orders/instances/{KEY}/offline", {"reason": TEXT}),
        ("PUT", "/services/orders/settings", {"metadata": {"a": TEXT}}),
        ("PUT", "/namespaces/shop", {"title": TEXT, "description": TEXT}),
    ):
        assert (await registry.request(method, path, json=body))[0] in {200, 201}
    for content in (b"a=1\n", CONTENT):
        path = f"/configs/a.txt?{urlencode({'description': TEXT})}"
        assert (await registry.exchange("PUT", path, data=content))[0] in {200, 201}
    registry.core.complete_initial_sync()
    return registry


async def test_redirected_output_has_no_control_characters(registry):
    for command in (
        f"explain orders {KEY}",
        "describe orders",
        "events orders",
        "get orders -o wide",
        "override list",
        "settings get orders",
        "namespace list",
        "config list -o wide",
        "config history a.txt",
        "export -A --configs",
        "doctor",
    ):
        result = await Cli(registry).run(*command.split(), status=None if command == "doctor" else 0)
        assert result.output
        assert not UNSAFE.search(result.output), command


@pytest.mark.parametrize(("output", "parse"), [("json", json.loads), ("yaml", yaml.safe_load)])
async def test_structured_output_is_safe_and_keeps_its_meaning(registry, output, parse):
    text = (await Cli(registry).run("explain", "orders", KEY, "-o", output)).stdout
    assert not UNSAFE.search(text)
    assert parse(text)[0]["explanation"]["override"]["reason"] == TEXT


async def test_redirected_content_and_patches_are_exact(registry):
    cli = Cli(registry)
    assert (await cli.run("config", "get", "a.txt")).stdout_bytes == CONTENT
    assert f"+a={TEXT}\r\n".encode() in (await cli.run("config", "diff", "a.txt", status=1)).stdout_bytes


async def read_terminal(url, command, expected):
    """Run a command in a terminal, and return its output once it contains ``expected``."""
    async with TerminalProcess(*ROLLBOOK, "--at", url, *command.split(), columns=300) as terminal:
        await terminal.shows(expected)
    output = terminal.output.replace("\r\n", "\n")
    assert not UNSAFE.search(OWN_COLORS.sub("", output)), command
    return output


async def test_terminal_shows_the_codes_of_control_characters_in_a_diff(registry):
    output = await read_terminal(registry.url, "config diff a.txt", SHOWN)
    assert f"\x1b[32m+a={SHOWN}<0D>\x1b[0m" in output


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("config get a.txt", SHOWN),
        pytest.param(f"explain orders {KEY}", SHOWN, marks=pytest.mark.thorough),
        pytest.param("config watch a.txt", SHOWN, marks=pytest.mark.thorough),
        pytest.param(
            "watch orders -o json", json.dumps(TEXT).replace("\\u0008", "\\b"), marks=pytest.mark.thorough
        ),
    ],
    ids=["config get", "explain", "config watch", "watch"],
)
async def test_terminal_shows_the_codes_of_control_characters(registry, command, expected):
    await read_terminal(registry.url, command, expected)


async def test_errors_from_the_server_are_sanitized():
    async def reject(_):
        problem = {"status": 403, "code": "forbidden", "title": "Forbidden", "detail": TEXT}
        return web.json_response(problem, status=403, content_type="application/problem+json")

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", reject)
    async with TestServer(app, host="127.0.0.1") as server:
        await read_terminal(f"http://127.0.0.1:{server.port}", "events orders", SHOWN)

"""Tests how ``rollbook doctor`` counts the connected sidecars by version."""

import asyncio
import contextlib
import json

import aiohttp
import pytest
from click.testing import CliRunner
from tests.support.registry.replicas import replicas
from tests.support.timeouts import TIMEOUT

from rollbook import Client, __version__, protocol
from rollbook_cli.commands import main
from rollbook_registry.replication.core.client_queries import ClientQueries
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("capture_logs")]


async def describe_sidecars(registry):
    server = registry.server
    command = ["doctor", "-o", "json", "--at", f"http://127.0.0.1:{server.http_port}"]
    command += ["--session-port", str(server.session_port), "--grpc-port", str(server.http_port)]
    result = await asyncio.to_thread(CliRunner().invoke, main, command)
    return [
        (f["level"], f["detail"]) for f in json.loads(result.stdout) if f["subject"] == "connected sidecars"
    ]


@pytest.fixture
async def connect():
    """Return a function that opens a session with the given description of its client."""
    async with aiohttp.ClientSession() as http, contextlib.AsyncExitStack() as stack:

        async def open_session(registry, description):
            url = f"http://127.0.0.1:{registry.server.session_port}/session"
            headers = {protocol.CLIENT_HEADER: description} if description else {}
            await stack.enter_async_context(
                http.ws_connect(url, protocols=protocol.SUBPROTOCOLS, headers=headers)
            )

        yield open_session


async def test_a_sidecar_reports_its_version_and_an_sdk_client_is_not_counted(registry):
    address = f"127.0.0.1:{registry.server.session_port}"
    async with Sidecar(SidecarSettings(registry=(address,))).client as sidecar, Client(address) as sdk:
        await asyncio.gather(sidecar.wait_connected(), sdk.wait_connected())
        assert await describe_sidecars(registry) == [("ok", f"1 running {__version__}")]


async def test_the_sidecars_of_all_replicas_are_counted(tmp_path, connect):
    async with replicas(tmp_path) as cluster:
        first, second, third = await cluster.ready()
        for replica in first, second, third:
            await connect(replica, "reloads=false&version=1.10.0")
        await connect(second, "reloads=true&version=1.9.0")
        await connect(third, "reloads=false")
        await connect(third, "")
        detail = "3 running 1.10.0, 1 running 1.9.0, 1 without a known version"
        async with asyncio.timeout(TIMEOUT):
            while (found := await describe_sidecars(first)) != [("ok", detail)]:
                assert found[-1][0] == "warning"  # a replica was too slow to respond


async def test_a_replica_that_ignores_the_question_is_named(tmp_path, monkeypatch):
    async with replicas(tmp_path, count=2) as cluster:
        first, _ = await cluster.ready()
        monkeypatch.setattr(ClientQueries, "handle_request", lambda *_: None)
        assert (await describe_sidecars(first))[-1] == (
            "warning",
            "could not be checked on these replicas: 1",
        )


@pytest.mark.parametrize("version", ["%1B[2Jx", "1.0%0A", "<b>", "9" * 33])
async def test_a_malformed_version_is_not_shown(registry, connect, version):
    await connect(registry, f"reloads=false&version={version}")
    assert await describe_sidecars(registry) == [("ok", "1 without a known version")]


async def test_the_number_of_reported_versions_is_limited(registry, connect):
    for number in [*range(25), 24]:
        await connect(registry, f"reloads=false&version=1.{number}")
    ((_, detail),) = await describe_sidecars(registry)
    assert detail.startswith("2 running 1.24, ")
    assert detail.endswith(", 5 without a known version")

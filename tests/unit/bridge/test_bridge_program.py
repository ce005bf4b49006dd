"""The bridge as a process: probes, shutdown, dry runs, and what the CLI and the console show about it."""

import asyncio
import json
import socket
import sys
from types import SimpleNamespace

import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.bridged_registries import COMMAND, Sides, run_to_completion
from tests.support.nacos.fake_server import FakeNacos
from tests.support.nacos.migration_cli import Cli
from tests.support.timeouts import TIMEOUT

from rollbook import Client, Entry
from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey

pytestmark = pytest.mark.slow


@pytest.fixture
async def sides(make_sides):
    async with make_sides() as started:
        yield started


async def register(sides, registry, service, **fields):
    client = await sides.client(registry)
    entry = Entry(service=service, ip="127.0.0.1", port=80, **fields)
    client.put(entry)
    await client.confirmed(entry.ref)
    return client


async def run_cli(url, *arguments):
    result = await Cli(SimpleNamespace(url=url)).run(*arguments)
    return result.exit_code, result.stdout, result.stderr


async def find_errors(bridge):
    status, output, _ = await run_cli(bridge.url, "doctor", "-o", "json")
    errors = [finding for finding in json.loads(output) if finding["level"] == "error"]
    assert status == bool(errors)
    return errors


async def test_readiness_waits_for_the_first_synchronization_and_survives_an_outage(local_only):
    await register(local_only, local_only.local, "orders")
    bridge = await local_only.bridge_process(ready=False)
    await bridge.wait_for_log_event("link_down")
    assert [(await bridge.get(path))[0] for path in ("/healthz", "/readyz")] == [200, 503]
    assert "firewalls" in (await find_errors(bridge))[0]["advice"]

    remote = await local_only.start_registry("remote")
    await bridge.wait_ready()
    assert len(json.loads((await remote.get("/services/orders"))[1])["instances"]) == 1

    await remote.end()
    await bridge.wait_for_metric("rollbook_bridge_connected", 0, link="remote")
    assert [(await bridge.get(path))[0] for path in ("/healthz", "/readyz")] == [200, 200]
    await bridge.end()
    assert (bridge.process.returncode, bridge.log[-1]["event"]) == (0, "stopped")


async def test_the_origin_of_an_imported_instance_is_shown(sides):
    await register(sides, sides.remote, "billing")
    bridge = await sides.bridge()
    explained = await run_cli(sides.local.url, "explain", "billing")
    diagnosed = await run_cli(bridge.url, "doctor")
    assert "it was imported from west" in explained[1]
    assert diagnosed[0] == 0
    assert "bridge between east and west is ready; imported 1 instance" in diagnosed[1]
    page = "/console/services/public/DEFAULT_GROUP/billing"
    assert b">imported from west<" in (await sides.local.get(page))[1]
    instance_page = await sides.local.get(f"{page}/instances/127.0.0.1:80:DEFAULT")
    assert b"<dt>Imported from</dt><dd>west</dd>" in instance_page[1]
    assert b"imported from" not in (await sides.remote.get(page))[1]


async def test_a_dry_run_lists_both_directions_and_writes_nothing(sides):
    local = await register(sides, sides.local, "orders")
    remote = await register(sides, sides.remote, "billing", group="finance")
    await remote.publish_config("app.yaml", "a: 1")
    status, output, errors = await sides.dry_run("--configs=public=import")
    assert status == 0, errors
    rows = [line.split() for line in output.splitlines()]
    assert rows[0] == ["KIND", "DIRECTION", "NAME", "ACTION", "DETAIL"]
    for row, (direction, name) in zip(
        rows[1:-2],
        [("import", "app.yaml"), ("export", "orders"), ("import", "finance@@billing")],
        strict=True,
    ):
        assert row[1] == direction
        assert name in row[2]
    assert [len(await client.services()) for client in (local, remote)] == [1, 1]
    assert (await sides.local.get("/configs/app.yaml"))[0] == 404


@pytest.mark.parametrize("flag", ["--remote", pytest.param("--registry", marks=pytest.mark.thorough)])
async def test_a_dry_run_fails_if_a_side_is_unreachable(local_only, flag):
    if flag == "--registry":
        await local_only.local.end()
    status, output, errors = await local_only.dry_run()
    assert (status, output) == (1, "")
    assert f"Error: cannot connect to {flag} 127.0.0.1:" in errors


@pytest.mark.thorough
async def test_doctor_reports_a_wrong_password_until_the_file_is_corrected(local_only, tmp_path):
    (file := tmp_path / "credentials").write_text("nacos:wrong")
    async with FakeNacos(password="right") as nacos:
        flags = (f"--remote={nacos.address}", f"--remote-grpc-port={nacos.grpc_port}")
        bridge = await local_only.bridge(*flags, f"--remote-credentials-file={file}", ready=False)
        await bridge.wait_for_log_event("link_down")
        assert "--remote-credentials-file" in (await find_errors(bridge))[0]["advice"]
        file.write_text("nacos:right")
        await bridge.wait_ready()
        await until(lambda: find_errors(bridge), lambda errors: not errors, "doctor reports no errors")


async def test_a_remote_that_is_the_same_registry_is_rejected(local_only, monkeypatch):
    # The bridge skips the check if the registry takes more than a few seconds to respond.
    script = (
        "import aiohttp\n"
        "from rollbook_bridge import cli, remote_is_self_check\n"
        "remote_is_self_check.TIMEOUT = aiohttp.ClientTimeout(total=60)\n"
        "cli.main()"
    )
    monkeypatch.setattr("tests.support.nacos.bridged_registries.COMMAND", (sys.executable, "-c", script))
    remote = f"--remote=localhost:{local_only.local.http_port}"
    bridge = await local_only.bridge_process(remote, "--configs=public=import", ready=False)
    assert "the same one as --registry" in (await bridge.wait_for_log_event("cannot_start"))["detail"]
    assert await bridge.process.wait() == 2


async def test_an_http_port_of_another_registry_is_never_written_to(sides):
    async with FakeNacos() as nacos:
        nacos.publish(ConfigKey("public", "DEFAULT_GROUP", "app.yaml"), "a")
        flags = f"--remote={nacos.address}", f"--registry-http-port={sides.remote.http_port}"
        flags += ("--configs=public=import",)
        status, _, errors = await sides.dry_run(*flags)
        assert (status, "belong to different registries; set --registry-http-port" in errors) == (2, True)
        nacos_port = f"--registry-http-port={nacos.address.rpartition(':')[2]}"
        *_, errors = await sides.dry_run(*flags, nacos_port)
        assert "set --registry-http-port" in errors
        bridge = await sides.bridge(*flags, ready=False)
        assert "belong to different registries" in str(await bridge.wait_for_log_event("link_down"))
        assert (await bridge.get("/readyz"))[0] == 503
    assert [(await side.get("/configs/app.yaml"))[0] for side in (sides.local, sides.remote)] == [404, 404]


async def test_the_sdk_does_not_publish_to_another_registry_on_the_default_port(start, tmp_path, monkeypatch):
    own, other = [await start(data_dir=tmp_path / name, host="127.0.0.1") for name in ("own", "other")]
    async with Client(own.address) as client:
        monkeypatch.setattr("rollbook.net.registry_address.DEFAULT_HTTP_PORT", other.server.http_port)
        with pytest.raises(Problem, match="belong to different registries; set http_port"):
            await client.publish_config("app.yaml", "a")
        monkeypatch.setattr("rollbook.net.registry_address.DEFAULT_HTTP_PORT", own.server.http_port)
        await client.publish_config("app.yaml", "a")
    assert [(await side.exchange("GET", "/configs/app.yaml"))[0] for side in (own, other)] == [200, 404]


@pytest.mark.thorough
async def test_shutdown_does_not_hang_on_unresponsive_sides(sides):
    await register(sides, sides.remote, "billing")
    await register(sides, sides.local, "orders")
    bridge = await sides.bridge("--configs=public=import")
    for registry in (sides.local, sides.remote):
        registry.stop()
    bridge.process.terminate()
    assert await asyncio.wait_for(bridge.process.wait(), TIMEOUT) == 0
    for registry in (sides.local, sides.remote):
        registry.resume_process()


async def test_port_in_use_error_names_the_flag(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        flags = ("--host=127.0.0.1", f"--port={taken.getsockname()[1]}")
        status, _, errors = await run_to_completion(*COMMAND, *Sides(tmp_path).flags, *flags)
    assert status == 2
    assert "invalid --port" in errors


async def test_a_failed_synchronizer_ends_the_process(local_only):
    script = (
        "from rollbook_bridge import app, cli\n"
        "async def fail(self): raise KeyError('broken')\n"
        "app.ServiceSync.run = fail\n"
        "cli.main()"
    )
    flags = (*local_only.flags, "--host=127.0.0.1", "--port=0")
    status, _, errors = await run_to_completion(sys.executable, "-c", script, *flags)
    assert status == 1
    assert "KeyError: 'broken'" in errors

"""xDS with real registry and sidecar processes."""

import asyncio
import re
import sys
from pathlib import Path

import aiohttp
import pytest
from tests.support.platforms.markers import requires_proc
from tests.support.programs.processes import LoggedProcess, RegistryProcess
from tests.support.sidecar.xds_client import AdsStream, Backend, XdsChannel

from rollbook_sidecar.xds.core.routing import name_cluster

REPORT_MODULES = """
import atexit, json, sys
from rollbook_sidecar.cli import main
atexit.register(lambda: print(json.dumps({"event": "modules", "names": list(sys.modules)}), file=sys.stderr))
main()
"""


def make_sidecar(registry, *flags):
    common = ("--registry", registry, "--lookup-port", "0", "--log-format", "json")
    return LoggedProcess(sys.executable, "-c", REPORT_MODULES, *common, *map(str, flags))


@pytest.mark.slow
@requires_proc
@pytest.mark.thorough
async def test_xds_is_loaded_only_if_enabled_and_needs_less_than_8_mib(registry, free_port, eventually):
    async def measure(port):
        flags = ("--hooks-port", 0, "--subscribe", "orders", "--xds-port", port)
        async with make_sidecar(registry.address, *flags) as sidecar:
            await sidecar.wait_for_log_event("serving")
            if port:
                with AdsStream(port) as stream:
                    stream.request("orders")
                    await stream.receive()
            else:
                await eventually(lambda: registry.frames)
            status = Path(f"/proc/{sidecar.process.pid}/status").read_text()
        assert sidecar.process.returncode == 0
        modules = [
            name
            for name in sidecar.find_log_events("modules")[0]["names"]
            if re.search("^hpack$|grpc|xds", name)
        ]
        return int(re.search(r"RssAnon:\s+(\d+)", status)[1]) / 1024, modules

    memory_off, modules_off = await measure(0)
    memory_on, modules_on = await measure(free_port())
    assert modules_off == []
    assert "hpack" in modules_on
    assert memory_on - memory_off < 8


@pytest.mark.thorough
@pytest.mark.parametrize(
    "split", [[], [{"selector": "version=v2", "percent": 50}]], ids=["no split", "split"]
)
async def test_no_call_fails_when_a_provider_drains_and_stops(tmp_path, free_port, split):
    leaving, staying = Backend(), Backend()
    xds_port, hooks_port = free_port(), free_port()
    provider = ("--service", "orders", "--ip", "127.0.0.1", "--health-check", "none", "--drain-timeout", 60)
    canary = (*provider, "--metadata", "version=v2")
    async with (
        RegistryProcess(tmp_path) as registry,
        make_sidecar(registry.address, *canary, "--ports", leaving.port, "--hooks-port", hooks_port),
        make_sidecar(registry.address, *provider, "--ports", staying.port, "--hooks-port", 0),
        make_sidecar(registry.address, "--hooks-port", 0, "--xds-port", xds_port) as caller,
        aiohttp.ClientSession() as http,
    ):
        body = {"balancing": {"split": split}}
        async with http.put(f"{registry.url}/services/orders/settings", json=body) as response:
            assert response.ok
        await caller.wait_for_log_event("serving")
        with AdsStream(xds_port) as stream:
            # The canary's cluster also lists the fallback, and it lists every instance if there is no split.
            cluster = name_cluster("orders", "version=v2")
            stream.request(cluster)
            while len((await stream.receive_endpoints())[1]) < 2:
                stream.acknowledge(cluster)

        async def drain():
            for hook in ("self", "wait"):
                async with http.get(f"http://127.0.0.1:{hooks_port}/drain/{hook}") as response:
                    result = await response.json()
            return result["outcome"]

        with XdsChannel(xds_port, "orders") as channel:
            await channel.reaches(leaving, staying)
            draining = asyncio.create_task(drain())
            while not draining.done():
                await channel.call(10)
            assert draining.result() == "acknowledged"
            assert await channel.call(50) == {staying.port: 50}
            leaving.stop()
            assert await channel.call(50) == {staying.port: 50}
        staying.stop()
    assert not caller.find_log_events("xds_update_rejected")

"""Tests that ordinary traffic loads no modules, because an import would block the event loop."""

import aiohttp
import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.programs.inspected_process import InspectedProcess

from rollbook import Client, Entry

pytestmark = pytest.mark.slow


async def send_traffic(http_port, session_port, lookup_port):
    native = f"http://127.0.0.1:{http_port}"
    nacos = f"{native}/nacos/v1"
    async with (
        Client(f"127.0.0.1:{session_port}") as client,
        client.register(Entry(service="orders", ip="127.0.0.1", port=1)),
        aiohttp.ClientSession() as http,
    ):
        for method, url, body in [
            ("POST", f"{native}/services/orders/instances", b'{"ip": "127.0.0.1", "port": 2}'),
            ("GET", f"{native}/services/orders", None),
            ("PUT", f"{native}/configs/app.properties", b"a=1"),
            ("GET", f"{native}/configs/app.properties", None),
            ("POST", f"{nacos}/ns/instance?serviceName=orders&ip=127.0.0.1&port=3", None),
            ("PUT", f"{nacos}/ns/instance/beat?serviceName=orders&ip=127.0.0.1&port=3", None),
            ("GET", f"{nacos}/ns/instance/list?serviceName=orders", None),
            ("GET", f"{nacos}/cs/configs?dataId=app.properties&group=DEFAULT_GROUP", None),
            ("GET", f"{native}/nacos/v2/ns/instance/list?serviceName=orders", None),
            ("GET", f"{native}/nacos/v3/client/ns/instance/list?serviceName=orders", None),
            ("GET", f"{native}/readyz", None),
            ("GET", f"{native}/metrics", None),
            ("GET", f"http://127.0.0.1:{lookup_port}/services/orders", None),
            ("GET", f"http://127.0.0.1:{lookup_port}/services/orders/pick", None),
        ]:
            async with http.request(method, url, data=body) as response:
                assert response.ok, (url, await response.text())


async def test_registrations_and_lookups_load_no_modules(tmp_path):
    flags = (
        "--auth",
        "none",
        "--data-dir",
        tmp_path,
        "--http-port",
        0,
        "--session-port",
        0,
        "--grpc-port",
        0,
    )
    async with InspectedProcess("rollbook_registry.app.cli", *flags) as registry:
        ports = await registry.wait_for_log_event("serving")
        flags = ("--registry", f"127.0.0.1:{ports['sessions']}", "--lookup-port", 0, "--hooks-port", 0)
        async with InspectedProcess("rollbook_sidecar.cli", *flags) as sidecar:
            await sidecar.wait_for_log_event(f"connected to ws://127.0.0.1:{ports['sessions']}/session")
            await registry.inspect()
            await sidecar.inspect()
            registry_modules, sidecar_modules = set(registry.modules), set(sidecar.modules)
            lookup_port = sidecar.find_log_events("serving")[0]["lookups"].split()[-1]
            await send_traffic(ports["http"], ports["sessions"], lookup_port)
            await registry.inspect()
            await sidecar.inspect()
    assert set(registry.modules) - registry_modules == set()
    assert set(sidecar.modules) - sidecar_modules == set()


async def test_grpc_calls_load_no_modules(tmp_path):
    flags = ("--data-dir", tmp_path, "--http-port", 0, "--session-port", 0, "--grpc-port", 0)
    async with InspectedProcess("rollbook_registry.app.cli", "--auth", "none", *flags) as registry:
        ports = await registry.wait_for_log_event("serving")
        # A thread imports the protocol's libraries before the registry accepts the first connection.
        async with connected(ports["grpc"]) as client:
            await registry.inspect()
            modules = set(registry.modules)
            key = {"dataId": "app.properties", "group": "DEFAULT_GROUP"}
            responses = [
                await client.register(8080),
                await client.subscribe(),
                await client.ask("ConfigPublishRequest", content="a=1", **key),
                await client.ask("ConfigQueryRequest", **key),
                await client.deregister(),
            ]
            await registry.inspect()
    assert [body["resultCode"] for _, body in responses] == [200] * len(responses)
    assert set(registry.modules) - modules == set()

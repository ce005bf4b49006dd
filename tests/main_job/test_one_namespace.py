"""A sidecar and the SDK do everything in one namespace, with a registry that authenticates pods."""

import asyncio
import contextlib
import subprocess
import sys

import dns.asyncquery
import dns.message
import pytest
from tests.support.nacos.relay_scene import UID, Scene
from tests.support.network.ports import free_port
from tests.support.sidecar.proxy_peers import Backend, answer
from tests.support.timeouts import TIMEOUT, until

from rollbook import Entry

pytestmark = pytest.mark.slow


@pytest.fixture
async def scene(launcher, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Scene(launcher, stack, tmp_path)


async def test_the_namespace_setting_applies_to_everything_that_a_sidecar_does(scene, tmp_path):
    backend = await scene.stack.enter_async_context(Backend(answer(b"from shop")))
    dns_port, files = free_port(), tmp_path / "files"
    variables = {
        "NAMESPACE": "shop",
        "SERVICE": "orders",
        "PORTS": str(backend.port),
        "HEALTH_CHECK": "none",
        "DNS_PORT": str(dns_port),
        "CONFIGS": "app.txt?",
        "CONFIGS_DIR": str(files),
    }
    await scene.start(variables=variables, is_reported=False)
    scene.registry.core.complete_initial_sync()
    for namespace in ("public", "shop"):
        await scene.publish(namespace, f"from {namespace}", "app.txt")
    await until(lambda: scene.instances() == [("127.0.0.1", True)] and (files / "app.txt").exists())

    assert (files / "app.txt").read_text() == "from shop"
    for path in ("/proxy/orders/", "/configs/app.txt"):
        async with scene.launcher.http.get(f"http://127.0.0.1:{scene.sidecar.port}{path}") as response:
            assert await response.text() == "from shop"
    query = dns.message.make_query("orders.rollbook", "SRV")
    records = (await dns.asyncquery.udp(query, "127.0.0.1", port=dns_port, timeout=TIMEOUT)).answer[0]
    assert [record.port for record in records] == [backend.port]
    relayed = await scene.http("GET", "/nacos/v1/cs/configs", dataId="app.txt", group="DEFAULT_GROUP")
    assert relayed == (200, "from shop")
    command = ("-m", "rollbook_cli", "config", "get", "app.txt", "--at", f"127.0.0.1:{scene.sidecar.port}")
    cli = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=subprocess.PIPE)
    assert (await cli.communicate())[0].strip() == b"from shop"


async def test_a_pod_token_is_enough_for_the_sdk_to_find_its_namespace(scene, monkeypatch):
    await scene.start(is_reported=False)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    client = await scene.registry.client(token=scene.token_file.read_text)
    async with client.register(Entry(service="orders", ip="127.0.0.1", port=1, owner=UID)):
        assert scene.instances() == [("127.0.0.1", True)]

"""Official clients that are asked to move reconnect without losing an instance or a push."""

import asyncio
import hashlib

import pytest

from sdks import entry, until
from sdks.client_process import BEFORE_FULL_SYNC

pytestmark = pytest.mark.thorough


async def reload_connections(registry):
    assert await registry.ask("GET", "/nacos/v2/core/loader/reloadCurrent", count=0) == (200, "success")


async def restart(registry):
    await registry.stop()
    await registry.start()


async def list_connections(registry):
    return set((await registry.ask("GET", "/nacos/v2/ns/client/list"))[1]["data"])


async def is_publishing(registry, connection):
    status, body = await registry.ask("GET", "/nacos/v2/ns/client/publish/list", clientId=connection)
    return status == 200 and bool(body["data"])


@pytest.mark.parametrize("move", [reload_connections, restart])
@pytest.mark.parametrize("kind", ["go", "java", "java3"])
async def test_a_slow_client_reconnects_once_and_misses_nothing(
    start_registry, start_proxy, service, kind, move
):
    registry, client_pool = await start_registry()
    proxy = await start_proxy(registry)
    client = await client_pool.start_client(kind, server=proxy.server)
    await client.subscribe(service)
    await client.register(service, entry(1))
    await client.sees_ports(service, 1)
    received = len(client.seen(service))
    before, after = await list_connections(registry), set()

    async def has_settled():
        assert await registry.native_instances(service), "the instance was removed"
        new = await list_connections(registry) - before
        after.update(new)
        is_registered = any([await is_publishing(registry, id_) for id_ in new])
        return is_registered and proxy.count_connections() <= len(before)

    proxy.connect_delay = 2.0
    await move(registry)
    await until(has_settled, bool)
    await registry.v1("POST", "instance", serviceName=service, ip="127.0.0.1", port=2)
    await client.sees_ports(service, 1, 2)
    for seen in client.seen(service)[received:]:
        assert any(host["port"] == 1 and host["healthy"] for host in seen.hosts)
    # Whether a second reconnection removes the instance depends on the phase of the client's timer.
    assert len(after) <= len(before)


@pytest.mark.parametrize("move", [reload_connections, restart])
@pytest.mark.parametrize("kind", ["go-old", "go"])
async def test_a_go_client_receives_configurations_after_a_move(start_registry, kind, move):
    registry, client_pool = await start_registry()
    client = await client_pool.start_client(kind)

    async def publish(content):
        query = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "content": content}
        assert await registry.ask("POST", "/nacos/v1/cs/configs", **query) == (200, True)

    async def read_listener_hashes():
        query = {"dataId": "app.yaml", "group": "DEFAULT_GROUP"}
        _, body = await registry.ask("GET", "/nacos/v1/cs/configs/listener", **query)
        return list(body["lisentersGroupkeyStatus"].values())

    await client.listen_config("app.yaml")
    await publish("a: 1")
    await client.sees_text("app.yaml", "a: 1")
    await until(read_listener_hashes, lambda found: found == [hashlib.md5(b"a: 1").hexdigest()])
    # The SDK confirms a change with further listen requests, which would hide a lost listener.
    await asyncio.sleep(1)
    before = await list_connections(registry)

    await move(registry)
    await until(lambda: list_connections(registry), before.isdisjoint)
    await publish("a: 2")
    await client.sees_text("app.yaml", "a: 2", timeout=BEFORE_FULL_SYNC)

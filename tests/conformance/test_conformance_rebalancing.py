"""Official clients that are asked to move reconnect without losing an instance or a push."""

from __future__ import annotations

import pytest

from sdks import entry, until


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["go", "java", "java3"])
async def test_a_client_that_is_asked_to_reconnect_misses_nothing(start_registry, service, kind):
    registry, client_pool = await start_registry()
    client = await client_pool.start_client(kind)
    await client.subscribe(service)
    await client.register(service, entry(1))
    await client.sees_ports(service, 1)
    received = len(client.seen(service))

    async def list_publishing_connections():
        found = set()
        for id_ in (await registry.ask("GET", "/nacos/v2/ns/client/list"))[1]["data"]:
            status, body = await registry.ask("GET", "/nacos/v2/ns/client/publish/list", clientId=id_)
            if status == 200 and body["data"]:
                found.add(id_)
        return found

    before = await list_publishing_connections()
    assert len(before) == 1
    assert await registry.ask("GET", "/nacos/v2/core/loader/reloadCurrent", count=0) == (200, "success")
    await until(list_publishing_connections, lambda found: found and found.isdisjoint(before), 20)
    await registry.v1("POST", "instance", serviceName=service, ip="127.0.0.1", port=2)
    await client.sees_ports(service, 1, 2)
    for seen in client.seen(service)[received:]:
        assert any(host["port"] == 1 and host["healthy"] for host in seen.hosts)

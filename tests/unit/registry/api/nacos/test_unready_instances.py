"""Nacos lookups omit the unhealthy instances of pods and sidecars, because some callers ignore health."""

import pytest
from tests.support.nacos.grpc_client import connected, ports
from tests.support.registry.catalog import a_ref, an_entry

from rollbook import protocol
from rollbook_common.nacos.messages import BRIDGE_USER_AGENT


async def register(registry, *entries):
    session = await registry.open_raw_session()
    await session.attach()
    await session.register(*entries)
    return session


async def look_up(registry):
    _, info, _ = await registry.request("GET", "/nacos/v1/ns/instance/list?serviceName=orders")
    return {host["port"]: host["healthy"] for host in info["hosts"]}


@pytest.mark.parametrize("owner", ["", "pod"])
@pytest.mark.parametrize("healthy", [1, pytest.param(1200, marks=pytest.mark.slow)])
async def test_unhealthy_instance_is_omitted_while_a_healthy_one_exists(registry, owner, healthy):
    others = range(100, 100 + healthy)
    session = await register(registry, an_entry(1, owner=owner, alive=False), *map(an_entry, others))
    assert await look_up(registry) == dict.fromkeys(others, True)
    assert "10.0.0.1:1_false" in await registry.text("/nacos/v1/ns/instance/statuses?key=orders")
    await session.ask(protocol.Deregister(id=9, entries=list(map(a_ref, others))))
    assert await look_up(registry) == {1: False}


async def test_omitted_instances_count_toward_the_protection_threshold(registry):
    await register(registry, an_entry(1, alive=False), an_entry(2))
    await registry.request("PUT", "/services/orders/settings", json={"protect_threshold": 0.5})
    assert await look_up(registry) == {1: True, 2: True}


async def test_unhealthy_instance_of_a_nacos_client_outside_a_pod_stays_listed(registry):
    await register(registry, an_entry(2))
    await registry.exchange(
        "POST", "/nacos/v1/ns/instance?serviceName=orders&ip=10.0.0.1&port=1&healthy=false"
    )
    assert await look_up(registry) == {1: False, 2: True}


async def test_subset_at_zero_percent_is_omitted_except_for_dubbo_providers_and_for_a_bridge(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    canary = {"track": "canary"}
    dubbo = canary | {"dubbo.metadata.revision": "1", "dubbo.tag": "gray"}
    await register(registry, an_entry(1), an_entry(2, metadata=canary), an_entry(3, metadata=dubbo))
    split = [{"selector": "track=canary", "percent": 0}]
    await registry.request("PUT", "/services/orders/settings", json={"balancing": {"split": split}})
    port = registry.server.grpc_port
    async with connected(port) as caller, connected(port, clientVersion=BRIDGE_USER_AGENT) as bridge:
        assert ports((await caller.subscribe())[1]["serviceInfo"]) == [1, 3]
        assert ports((await bridge.subscribe())[1]["serviceInfo"]) == [1, 2, 3]

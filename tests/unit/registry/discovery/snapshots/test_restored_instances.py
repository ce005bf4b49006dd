"""Tests for a registry pod that restores the instances of its predecessor from the snapshot on its volume."""

import pytest
from tests.support.nacos.grpc_client import connected, ports
from tests.support.registry.replaceable_registry import replaceable_registry
from tests.support.timeouts import until

from rollbook.model.identifiers import ServiceKey
from rollbook.protocol import GonePod

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
MISSING = ServiceKey("public", "DEFAULT_GROUP", "missing")


@pytest.fixture
async def pods(tmp_path):
    async with replaceable_registry(tmp_path, "orders") as pods:
        yield pods


def registered_ports(registry):
    service = registry.catalog.get_service(ORDERS)
    return {instance.port for instance in service.instances.values()} if service else set()


async def test_lookups_return_the_stable_version_before_it_registers_again(pods):
    await pods.register(1)
    for _ in range(2):
        registry = await pods.replace()
        await pods.register(2, "v2")
        async with connected(registry.server.grpc_port) as caller:
            assert ports((await caller.subscribe())[1]["serviceInfo"]) == [1]


async def test_a_client_can_deregister_an_instance_before_it_has_registered_it_again(pods):
    async def deregister(port=1):
        async with connected(pods.registry.server.grpc_port) as other:
            instance = {"ip": "127.0.0.1", "port": port}
            _, response = await other.about("InstanceRequest", type="deregisterInstance", instance=instance)
            assert response["success"]
        return registered_ports(pods.registry)

    async with connected(pods.registry.server.grpc_port) as provider:
        await provider.register(1, ip="127.0.0.1")
        assert await deregister() == {1}  # The instance still belongs to an open connection.
        assert registered_ports(await pods.replace()) == {1}
    assert await deregister(-1) == {1}
    assert await deregister() == set()


async def test_a_restored_instance_stays_until_its_timeout_although_its_peers_have_returned(pods):
    async with connected(pods.registry.server.grpc_port) as provider:
        await provider.register(1, ip="127.0.0.1")
        registry = await pods.replace(
            heartbeat_interval=0.5, unhealthy_after=2, remove_after=3, nacos_reconnection=1
        )
    restored_at = registry.catalog.leases.by_id[next(iter(registry.catalog.leases.by_id))].last_heartbeat
    async with connected(registry.server.grpc_port) as peer:
        await peer.register(2, ip="127.0.0.1")
        await until(lambda: 1 not in registered_ports(registry))
    assert registry.core.now() >= restored_at + 3


async def test_a_stopped_provider_stays_until_the_operator_reports_its_pod_gone(pods):
    await pods.register(1)
    await pods.register(2, ip="127.0.0.2")
    registry = await pods.replace()
    assert registered_ports(registry) == {1, 2}
    operator = await registry.client(kind="operator", epoch=1)
    operator.fence_pods(GonePod(uid="pod", ips=["127.0.0.2"]))
    await until(lambda: registered_ports(registry) == {1})


async def test_an_http_client_has_extra_time_only_until_it_returns(pods):
    for service in ("orders", "missing"):
        await pods.register(1, service=service)
    settings = {"heartbeat_interval": 0.5, "unhealthy_after": 2, "nacos_reconnection": 600}
    catalog = (await pods.replace(**settings)).catalog
    await pods.register(1, service="missing")
    await until(lambda: not catalog.get_service(MISSING).healthy)
    assert catalog.get_service(ORDERS).healthy == 1

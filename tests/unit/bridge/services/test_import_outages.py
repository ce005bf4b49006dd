"""Tests the bridge while instances move, permissions are withdrawn, and replicas are cut off."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.http_client import Nacos
from tests.support.network.ports import free_port

from rollbook import Entry, ServiceKey
from rollbook_common.nacos.messages import GrpcInstance
from sdks.faulty_proxy import FaultyProxy

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")


def entry(port, **fields):
    return Entry(service="orders", ip="127.0.0.1", port=port, **fields)


def host(port, *, healthy=True):
    return GrpcInstance(ip="127.0.0.1", port=port, healthy=healthy)


def describe(instances):
    return sorted((i.port, (i.metadata or {}).get("sourceClusterId", ""), i.healthy) for i in instances)


async def wait_in_rollbook(client, *expected):
    """Wait for exactly these instances, each given as its port, origin, and health."""

    async def read():
        return describe(client.follow(ORDERS).view.instances)

    await until(read, lambda seen: seen == sorted(expected), expected)


async def wait_in_nacos(nacos, *expected):
    async def read():
        return describe(await nacos.instances(nacos.service()))

    await until(read, lambda seen: seen == sorted(expected), expected)


def start_bridge(sides, nacos, *flags):
    return sides.bridge(f"--remote={nacos.address}", f"--namespaces=public={nacos.namespace}", *flags)


def make_proxy(address):
    return FaultyProxy(SimpleNamespace(http_port=int(address.rpartition(":")[2])))


@pytest.fixture
async def sides(make_sides):
    async with make_sides(with_remote=False) as sides:
        yield sides


async def test_imports_survive_a_revoked_permission_until_keep_for_elapses(sides, fake_nacos):
    client = await sides.client(sides.local)
    fake_nacos.register(ORDERS, [host(1)])
    bridge = await sides.bridge(f"--remote={fake_nacos.address}", "--keep-for=3s")
    await wait_in_rollbook(client, (1, "west", True))

    began = time.monotonic()
    fake_nacos.denied |= {"SubscribeServiceRequest", "/v1/ns/catalog/services"}
    await bridge.wait_for_metric("rollbook_bridge_skipped", 1, reason="forbidden")
    await bridge.wait_for_metric("rollbook_bridge_connected", 0, link="remote")
    fake_nacos.disconnect()
    await wait_in_rollbook(client)
    assert time.monotonic() - began >= 3

    fake_nacos.denied.clear()
    await wait_in_rollbook(client, (1, "west", True))
    await bridge.wait_for_metric("rollbook_bridge_skipped", 0)


async def test_a_dead_persistent_instance_is_unhealthy_and_can_be_recreated(sides, nacos):
    client, port = await sides.client(sides.local), free_port()
    await nacos.create_service(nacos.service())
    await nacos.register_persistent(nacos.service(), "127.0.0.1", port, healthy=False)
    await wait_in_nacos(nacos, (port, "", True))  # even a threshold of 0 is reached
    bridge = await start_bridge(sides, nacos)
    await wait_in_rollbook(client, (port, "west", False))

    api, instance = Nacos(sides.local), {"serviceName": "orders", "ip": "127.0.0.1", "port": port}
    await api.ok("POST", "/ns/service", serviceName="orders")
    await api.ok("POST", "/ns/instance", **instance, ephemeral="false")
    await wait_in_rollbook(client, (port, "", False))
    await bridge.wait_for_metric("rollbook_bridge_copies", 0)
    assert (await bridge.status())["skipped"] == []
    await wait_in_nacos(nacos, (port, "", True))

    await api.ok("DELETE", "/ns/instance", **instance, ephemeral="false")
    await wait_in_rollbook(client, (port, "west", False))


@pytest.mark.thorough
async def test_an_address_moves_back_and_forth_while_a_replica_is_cut_off(sides, nacos):
    client, service = await sides.client(sides.local), nacos.service()
    await nacos.register(service, [host(1), host(2), host(3)])
    async with make_proxy(nacos.address) as to_nacos, make_proxy(sides.local.address) as to_rollbook:
        flags = f"--remote={to_nacos.server}", f"--registry={to_rollbook.server}"
        flaky, _ = await asyncio.gather(start_bridge(sides, nacos, *flags), start_bridge(sides, nacos))
        await wait_in_rollbook(client, (1, "west", True), (2, "west", True), (3, "west", True))

        # The first instance moves with an overlap, the second stops, and the third fails.
        to_nacos.cut()
        client.put(entry(1))
        await wait_in_rollbook(client, (1, "", True), (2, "west", True), (3, "west", True))
        await nacos.register(service, [host(3, healthy=False)])
        await wait_in_rollbook(client, (1, "", True), (3, "west", False))
        await wait_in_nacos(nacos, (1, "east", True), (3, "", False))

        client.put(entry(2), entry(4))
        await wait_in_nacos(nacos, (1, "east", True), (2, "east", True), (3, "", False), (4, "east", True))
        to_nacos.restore_link()
        await flaky.wait_for_metric("rollbook_bridge_copies", 3, direction="export")

        # The first instance moves back after a gap, the second crashes and restarts, and the fourth stops.
        to_rollbook.cut()
        client.remove(entry(1).ref, entry(4).ref)
        client.put(entry(2, alive=False))
        await wait_in_nacos(nacos, (3, "", False))
        await nacos.register(service, [host(1), host(2)])
        client.remove(entry(2).ref)
        await wait_in_rollbook(client, (1, "west", True), (2, "west", True))
        await wait_in_nacos(nacos, (1, "", True), (2, "", True))

        to_rollbook.restore_link()
        await flaky.wait_for_metric("rollbook_bridge_connected", 1, link="registry")
        await nacos.register(service, [])
        await wait_in_rollbook(client)
        await wait_in_nacos(nacos)

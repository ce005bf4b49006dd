"""Tests that a copy which no connected replica can remove is never listed twice on the remote side."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.fake_naming import ORPHAN_LIFETIME
from tests.support.nacos.fake_server import FakeNacos

from rollbook import Entry, ServiceKey
from rollbook_bridge.services.replica_corrections import TOMBSTONE_KEY
from sdks.faulty_proxy import FaultyProxy

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
STAYING, STOPPING = (Entry(service="orders", ip="127.0.0.1", port=port) for port in (1, 2))


async def wait_for(read, expected):
    async def look():
        return read()

    await until(look, lambda seen: seen == expected, expected)


def list_ports(fake):
    return sorted(instance.port for instance in fake.instances(ORDERS))


def count_tombstones(fake):
    return sum(TOMBSTONE_KEY in host["metadata"] for host in fake.list_hosts(ORDERS))


async def start_replicas(sides, *flags, first=()):
    """Export both instances through two replicas. ``first`` has additional flags for the first replica."""
    client = await sides.client(sides.local)
    client.put(STAYING, STOPPING)
    flags += ("--poll-interval=300s",)  # only a push can then make a replica read a list again
    bridges = await asyncio.gather(sides.bridge(*flags, *first), sides.bridge(*flags))
    for bridge in bridges:
        await bridge.wait_for_metric("rollbook_bridge_copies", 2, direction="export")
    return client, bridges


def make_proxy(registry):
    return FaultyProxy(SimpleNamespace(http_port=registry.session_port))


async def test_a_copy_that_a_dead_nacos_node_has_left_behind_is_listed_once(local_only, fake_nacos):
    client, _ = await start_replicas(local_only, f"--remote={fake_nacos.address}")
    batches = fake_nacos.batches[ORDERS]
    fake_nacos.kill_node([next(iter(batches))])
    await wait_for(lambda: len(batches), 3)  # the replica has registered again through another node

    client.remove(STOPPING.ref)
    await wait_for(lambda: count_tombstones(fake_nacos), 1)
    assert list_ports(fake_nacos) == [1, 2]

    fake_nacos.pass_time(ORPHAN_LIFETIME + 1)
    assert list_ports(fake_nacos) == [1]
    await wait_for(lambda: count_tombstones(fake_nacos), 0)


@pytest.mark.parametrize("version", [2, 3])
async def test_a_replica_that_is_cut_off_obeys_a_tombstone_that_nacos_hides(local_only, version):
    async with FakeNacos(version) as fake, make_proxy(local_only.local) as proxy:
        fake.admin_api_needs_login = False
        flags, first = [f"--remote={fake.address}"], [f"--registry={proxy.server}"]
        client, _ = await start_replicas(local_only, *flags, first=first)
        pushed, push_service = [], fake.push_service
        fake.push_service = lambda service: (pushed.append(list_ports(fake)), push_service(service))

        proxy.cut()
        client.remove(STOPPING.ref)
        await wait_for(lambda: [host["port"] for host in fake.list_hosts(ORDERS)], [1])
        assert [1, 2, 2] not in pushed


async def test_a_replica_that_is_cut_off_obeys_a_tombstone_in_a_remote_rollbook(make_sides):
    async with make_sides() as sides, make_proxy(sides.local) as proxy:
        client, (cut_off, _) = await start_replicas(sides, first=[f"--registry={proxy.server}"])
        remote = (await sides.client(sides.remote)).follow(ORDERS)
        proxy.cut()
        client.remove(STOPPING.ref)
        await cut_off.wait_for_metric("rollbook_bridge_copies", 1, direction="export")
        await wait_for(lambda: [instance.port for instance in remote.view.instances], [1])


async def test_a_replica_that_is_cut_off_keeps_its_copies_if_it_cannot_read_tombstones(
    local_only, fake_nacos
):
    path = "/v2/ns/catalog/instances"
    async with make_proxy(local_only.local) as proxy:
        flags, first = [f"--remote={fake_nacos.address}"], [f"--registry={proxy.server}"]
        await start_replicas(local_only, *flags, first=first)
        fake_nacos.denied.add(path)
        fake_nacos.requests.clear()
        proxy.cut()
        await wait_for(lambda: fake_nacos.requests[path] > 0, True)
        assert [len(batch) for batch in fake_nacos.batches[ORDERS].values()] == [2, 2]

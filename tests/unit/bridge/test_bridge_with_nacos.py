"""Tests that run the bridge between a registry and Nacos. Set ``NACOS_HOME`` to use a real Nacos server."""

import asyncio
from functools import partial

import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.timeouts import TIMEOUT

from rollbook import Entry, ServiceKey
from rollbook_common.nacos.messages import GrpcInstance

IP = "127.0.0.9"
ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")


@pytest.fixture
async def sides(make_sides):
    async with make_sides(with_remote=False) as started:
        yield started


@pytest.fixture
def flags(nacos):
    return f"--remote={nacos.address}", f"--namespaces=public={nacos.namespace}"


def host(port, **fields):
    return GrpcInstance(ip=IP, port=port, **fields)


async def wait_listed(side, service, expected, seconds=TIMEOUT):
    """Wait until a Rollbook client or Nacos lists these ports, each with its origin."""

    async def read():
        is_client = hasattr(side, "follow")
        found = side.follow(service).view.instances if is_client else await side.instances(service)
        return {instance.port: instance.metadata.get("sourceClusterId", "") for instance in found}

    await until(read, lambda seen: seen == expected, expected, seconds)


@pytest.mark.slow
async def test_the_history_names_the_bridge_as_the_author(sides, nacos, flags):
    east, key, mapping = await sides.client(sides.local), nacos.config(), nacos.config("Greeter", "mapping")
    await east.publish_config(key.data_id, "a: 1")
    await east.publish_config(mapping.data_id, "east", group=mapping.group)
    await asyncio.gather(*(sides.bridge(*flags, "--configs=public=export") for _ in range(2)))
    for config in (key, mapping):
        await until(partial(nacos.content, config), bool, "the configuration is exported")
        assert {entry["srcUser"] for entry in await nacos.history(config)} == {"rollbook:east"}
    assert (await nacos.details(key))["configTags"] == "rollbook:east"


@pytest.mark.thorough
async def test_surviving_replica_corrects_stale_copies_before_they_expire(sides, nacos, flags):
    await sides.local.end()
    await sides.start_registry("local", "--unhealthy-after=10s", "--remove-after=25s")
    east = await sides.client(sides.local)
    await nacos.register(nacos.service(), [host(1), host(2), host(3)])
    victim, _ = await asyncio.gather(sides.bridge(*flags), sides.bridge(*flags))
    await wait_listed(east, ORDERS, {1: "west", 2: "west", 3: "west"})
    victim.process.kill()
    await victim.process.wait()
    await nacos.register(nacos.service(), [host(1, weight=2.0), host(3)])

    async def read_weights():
        return {instance.port: instance.weight for instance in east.follow(ORDERS).view.instances}

    await until(read_weights, lambda seen: seen == {1: 2.0, 3: 1.0}, "the copies are updated")
    assert await sides.local.metric("rollbook_expirations_total", stage="removed") == 0


@pytest.mark.thorough
async def test_dry_run_and_real_run_respect_direction_patterns_and_namespaces(sides, nacos, flags):
    east, orders, stock = await sides.client(sides.local), nacos.service(), nacos.service("stock", "shop")
    east.put(Entry(service="orders", ip=IP, port=1), Entry(group="shop", service="stock", ip=IP, port=2))
    await nacos.register(orders, [host(3), host(4, cluster_name="not_valid")])
    await nacos.register(stock, [host(5)])
    await wait_listed(nacos, orders, {3: "", 4: ""})
    flags = (*flags, "--services=ord*")
    status, output, errors = await sides.dry_run(*flags)
    assert status == 0, errors
    assert [port for port in range(1, 6) if f"{IP}:{port}" in output] == [1, 3, 4]
    assert "invalid cluster" in output

    importer = await sides.bridge(*flags, "--direction=import")
    await wait_listed(east, ORDERS, {1: "", 3: "west"})
    await wait_listed(nacos, orders, {3: "", 4: ""})
    await importer.end()
    await sides.bridge(*flags, "--direction=export")
    await wait_listed(nacos, orders, {1: "east", 3: "", 4: ""})
    await wait_listed(nacos, stock, {5: ""})
    await wait_listed(east, ORDERS, {1: ""})


@pytest.mark.slow
async def test_a_dry_run_names_the_remote_instances_that_are_never_imported(sides, nacos, flags):
    await nacos.register(nacos.service(), [host(0), host(1, enabled=False), host(2)])
    await wait_listed(nacos, nacos.service(), {0: "", 2: ""})
    status, output, errors = await sides.dry_run(*flags)
    assert status == 0, errors
    assert all(text in output for text in ("it has no port", "it is offline", "1 to copy, 2 to skip"))

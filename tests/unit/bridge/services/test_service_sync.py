"""Tests service synchronization through bridges, with a second Rollbook or a fake Nacos."""

import asyncio
import json
import shutil
import time

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.fake_server import FakeNacos
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from rollbook import Entry, ServiceKey, events
from rollbook_bridge.services.drain_acks import MAX_ACK_DELAY
from rollbook_common.nacos.messages import GrpcInstance
from rollbook_common.nacos_client.copy_marks import MARK_KEYS
from rollbook_registry.api.sessions.core.message_handlers import MAX_BARRIER_TIMEOUT

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
STOCK = ServiceKey("public", "shop", "stock")


def entry(n, key=ORDERS, **fields):
    return Entry(
        namespace=key.namespace, group=key.group, service=key.name, ip=f"10.0.0.{n}", port=80, **fields
    )


def host(n, **fields):
    return GrpcInstance(ip=f"10.0.0.{n}", port=80, **fields)


def number(instance):
    return int(instance.ip.rpartition(".")[2])


async def wait_for(read, expected, seconds=TIMEOUT):
    async def look():
        return read()

    await until(look, lambda seen: seen == expected, expected, seconds)


async def wait_listed(side, expected, key=ORDERS, *, field="", seconds=TIMEOUT):
    """Wait until a client or a fake lists these instances, each with its origin or the value of a field."""

    def read():
        found = side.instances(key) if isinstance(side, FakeNacos) else side.follow(key).view.instances
        return sorted(
            (number(i), getattr(i, field) if field else i.metadata.get("sourceClusterId", "")) for i in found
        )

    await wait_for(read, sorted(expected.items()), seconds)


def record_disruptions(client):
    """Collect every removal and every unhealthy instance that a client sees from now on."""
    seen = []

    def on_event(event):
        if isinstance(event, events.ListChanged):
            seen.extend([*event.change.drop, *(i for i in event.change.put if not i.healthy)])

    client.listen(on_event)
    return seen


@pytest.fixture
async def sides(make_sides):
    async with make_sides() as sides:
        yield sides


@pytest.fixture
async def nacos():
    async with FakeNacos() as nacos:
        yield nacos


async def restart(sides, side, *flags):
    await getattr(sides, side).end()
    await sides.start_registry(side, *flags)


async def test_two_replicas_sync_both_ways_and_stopping_one_causes_no_disruption(sides):
    east, west = await sides.client(sides.local), await sides.client(sides.remote)
    east.put(entry(1), entry(3))
    west.put(entry(2), entry(3))
    first, second = await asyncio.gather(sides.bridge(), sides.bridge())
    await wait_listed(east, {1: "", 2: "west", 3: ""})
    await wait_listed(west, {1: "east", 2: "", 3: ""})

    values = {"cluster": "a", "weight": 2.5, "metadata": {"v": "1", "preserved.ip.delete.timeout": "90000"}}
    for source, target, n, origin in (east, west, 4, "east"), (west, east, 5, "west"):
        source.put(entry(n, STOCK, **values))
        marks = {"sourceClusterId": origin} | {"rollbook.copy" if source is east else "rollbook.import": "1"}
        await wait_listed(target, {n: {"v": "1"} | marks}, STOCK, field="metadata")
        assert [(i.cluster, i.weight) for i in target.follow(STOCK).view.instances] == [("a", 2.5)]
        source.put(entry(n, STOCK, alive=False, **values))
        await wait_listed(target, {} if source is east else {n: False}, STOCK, field="healthy")
        source.remove(entry(n, STOCK, **values).ref)
        await wait_listed(target, {}, STOCK)

    east.remove(entry(3).ref)
    await wait_listed(east, {1: "", 2: "west", 3: "west"})
    east.put(entry(3))
    west.remove(entry(3).ref)
    await wait_listed(east, {1: "", 2: "west", 3: ""})
    await wait_listed(west, {1: "east", 2: "", 3: "east"})
    await second.wait_for_metric("rollbook_bridge_copies", 2, direction="export")

    disruptions = record_disruptions(east), record_disruptions(west)
    await first.end()
    east.put(entry(1, weight=2.0))
    west.put(entry(2, weight=2.0))
    for client in east, west:
        await wait_listed(client, {1: 2.0, 2: 2.0, 3: 1.0}, field="weight")
    assert disruptions == ([], [])


async def test_bridge_handles_rejected_hidden_lost_and_protected_instances(local_only, nacos):
    east = await local_only.client(local_only.local)
    east.put(entry(1), entry(2, metadata={"methods": "x" * 1024}), entry(3), entry(9, STOCK))
    nacos.persistent.add(STOCK)
    nacos.offline.add(("10.0.0.3", 80))
    nacos.register(ORDERS, [host(4), host(5, healthy=False), host(6, cluster_name="not_valid")])
    bridge = await local_only.bridge(f"--remote={nacos.address}")
    await wait_listed(nacos, {1: "east", 4: "", 5: "", 6: ""})
    await wait_listed(east, {1: True, 2: True, 3: True, 4: True, 5: False}, field="healthy")
    await bridge.wait_for_metric("rollbook_bridge_skipped", 1, reason="hidden")
    await bridge.wait_for_metric("rollbook_bridge_skipped", 2, reason="rejected", direction="export")
    assert await bridge.metric("rollbook_bridge_skipped", reason="rejected", direction="import") == 1

    nacos.offline.clear()
    east.put(entry(2))
    nacos.thresholds[ORDERS] = 1.0
    nacos.register(ORDERS, [host(4), host(5, healthy=False), host(7)])
    await wait_listed(east, {1: True, 2: True, 3: True, 4: True, 5: False, 7: True}, field="healthy")
    await bridge.wait_for_metric("rollbook_bridge_skipped", 1)

    # The server drops the bridge's batch without notifying subscribers.
    nacos.batches[ORDERS] = {None: nacos.batches[ORDERS][None]}
    await wait_listed(nacos, {1: "east", 2: "east", 3: "east", 4: "", 5: "", 7: ""})

    batches = nacos.requests["BatchInstanceRequest"]
    nacos.register(ORDERS, [host(8)])
    await wait_listed(east, {1: "", 2: "", 3: "", 8: "west"})
    assert nacos.requests["BatchInstanceRequest"] == batches


@pytest.mark.thorough
async def test_a_drain_waits_for_the_remote_side_but_not_indefinitely(local_only, nacos):
    east = await local_only.client(local_only.local)
    east.put(entry(1), entry(2), entry(3))
    await local_only.bridge(f"--remote={nacos.address}")

    nacos.throttled = 3
    await east.deregister(entry(1).ref)
    assert await east.barrier(ORDERS, timeout=MAX_BARRIER_TIMEOUT)
    assert sorted(map(number, nacos.instances(ORDERS))) == [2, 3]

    nacos.is_silent = True
    began = time.monotonic()
    await east.deregister(entry(2).ref)
    assert await east.barrier(ORDERS, timeout=MAX_BARRIER_TIMEOUT)
    assert time.monotonic() - began > MAX_ACK_DELAY / 2

    nacos.is_silent = False
    nacos.disconnect()
    await wait_listed(nacos, {3: "east"})


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("side", "other", "origin"), [("remote", "local", "west"), ("local", "remote", "east")]
)
async def test_copies_outlast_a_restart_of_their_side_but_not_a_long_outage(sides, side, other, origin):
    source, target = await sides.client(getattr(sides, side)), await sides.client(getattr(sides, other))
    source.put(entry(1), entry(2))
    bridge = await sides.bridge()
    await wait_listed(target, {1: origin, 2: origin})
    disruptions = record_disruptions(target)
    getattr(sides, side).kill()
    await source.aclose()
    await asyncio.to_thread(shutil.rmtree, getattr(sides, side).directory)
    await restart(sides, side, "--remove-after=25s")
    source = await sides.client(getattr(sides, side))
    source.put(entry(3))
    await wait_listed(target, {1: origin, 2: origin, 3: origin})
    source.put(entry(1))
    assert not disruptions
    await wait_listed(target, {1: origin, 3: origin}, seconds=LONG_TIMEOUT)

    await sides.bridge("--keep-for=3s")
    await bridge.end()
    began = time.monotonic()
    getattr(sides, side).kill()
    await wait_listed(target, {})
    assert time.monotonic() - began >= 3
    await restart(sides, side)
    await wait_listed(target, {1: origin, 3: origin})


@pytest.mark.thorough
async def test_bridge_syncs_more_than_the_limits_of_one_session_allow(sides):
    for side in "local", "remote":
        await restart(sides, side, "--max-entries=5", "--max-subscriptions=4")
    keys = [ServiceKey("public", "DEFAULT_GROUP", f"s{n}") for n in range(7)]
    pairs = [(await sides.client(sides.local), await sides.client(sides.remote), key) for key in keys]
    for east, west, key in pairs[:-1]:
        east.put(entry(1, key))
        west.put(entry(11, key))
    bridge = await sides.bridge()
    assert await bridge.metric("rollbook_bridge_copies") == 12
    for east, west, key in pairs:
        east.put(*(entry(n, key) for n in (1, 2, 3)))
        west.put(*(entry(n, key) for n in (11, 12, 13)))
    for east, west, key in pairs:
        await wait_listed(east, {1: "", 2: "", 3: "", 11: "west", 12: "west", 13: "west"}, key)
        await wait_listed(west, {1: "east", 2: "east", 3: "east", 11: "", 12: "", 13: ""}, key)
    for east, west, key in pairs:
        await east.aclose()
        await wait_listed(west, {11: "", 12: "", 13: ""}, key)


async def test_a_bridge_ignores_splits_and_is_reported_as_ignoring_them(sides):
    east, west = await sides.client(sides.local), await sides.client(sides.remote)
    settings = {"balancing": {"split": [{"selector": "version=v2", "percent": 0}]}}
    for side in (sides.local, sides.remote):
        url = f"http://127.0.0.1:{side.http_port}/services/orders/settings"
        async with aiohttp.request("PUT", url, json=settings, raise_for_status=True):
            pass
    stable = {"version": "v1", "dubbo.metadata.revision": "1f"}
    registered = {1: stable, 2: stable | {"version": "v2", "weight": "70"}}
    for n, metadata in registered.items():
        east.put(entry(n, weight=7, metadata=metadata))
        west.put(entry(10 + n, weight=7, metadata=metadata))
    await sides.bridge()
    await wait_listed(west, {1: "east", 2: "east", 11: "", 12: ""})
    report = json.loads((await sides.local.get("/services/orders/split-callers"))[1])
    assert [caller["support"] for caller in report["callers"]] == ["none"]
    for client in (east, west):
        await wait_listed(client, dict.fromkeys((1, 2, 11, 12), 7), field="weight")
        for i in client.follow(ORDERS).view.instances:
            assert {k: v for k, v in i.metadata.items() if k not in MARK_KEYS} == registered[number(i) % 10]


@pytest.mark.thorough
async def test_bridges_that_point_at_each_other_list_each_instance_once(sides):
    east, west = await sides.client(sides.local), await sides.client(sides.remote)
    east.put(entry(1))
    west.put(entry(2))
    await sides.bridge()
    await sides.bridge(
        f"--registry={sides.remote.address}",
        f"--registry-http-port={sides.remote.http_port}",
        f"--remote=127.0.0.1:{sides.local.http_port}",
        *("--name=west", "--remote-name=a-different-name"),
    )
    await wait_listed(east, {1: "", 2: "west"})
    await wait_listed(west, {1: "a-different-name", 2: ""})
    east.remove(entry(1).ref)
    west.remove(entry(2).ref)
    await wait_listed(east, {})
    await wait_listed(west, {})


@pytest.mark.thorough
async def test_nothing_is_published_until_the_registry_has_settled(local_only, nacos):
    await restart(local_only, "local", "--remove-after=10m")
    east = await local_only.client(local_only.local)
    east.put(entry(1))
    nacos.register(ORDERS, [host(2)])
    bridge = await local_only.bridge(f"--remote={nacos.address}", ready=False)
    await bridge.wait_for_metric("rollbook_bridge_connected", 1, link="registry")
    await wait_for(lambda: nacos.requests["/v1/ns/catalog/services"] > 5, True)
    await wait_listed(east, {1: ""})
    assert not nacos.requests["BatchInstanceRequest"]
    assert (await bridge.get("/readyz"))[0] == 503
    assert not bridge.find_log_events("link_down")


@pytest.mark.thorough
async def test_a_rollbook_quota_skips_only_the_instances_beyond_it(sides):
    for side in "local", "remote":
        await restart(sides, side, "--max-instances=4")
    east, west = await sides.client(sides.local), await sides.client(sides.remote)
    east.put(entry(1), entry(2), entry(3))
    west.put(entry(4), entry(5), entry(6))
    bridge = await sides.bridge()
    for direction in "import", "export":
        await bridge.wait_for_metric("rollbook_bridge_skipped", 2, direction=direction, reason="limit")
        await bridge.wait_for_metric("rollbook_bridge_copies", 1, direction=direction)

"""Exports must not harm Nacos. The tests that use the ``nacos`` fixture also run against a real server."""

import asyncio
import contextlib
import json

import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.driver import NacosError
from tests.support.nacos.fake_naming import MAX_MESSAGE_BYTES
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from rollbook import Entry, ServiceKey
from rollbook.model import Instance
from rollbook_bridge.services.batch_size import MAX_SERVICE_BYTES, MAX_SHARED_BYTES, measure_batch
from rollbook_bridge.services.copy_repair import MAX_REPAIRS
from rollbook_common.nacos.messages import GrpcInstance

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")


def entry(port, service="orders", **fields):
    return Entry(service=service, ip="127.0.0.1", port=port, **fields)


def host(port, **fields):
    return GrpcInstance(ip="127.0.0.1", port=port, **fields)


async def wait_for(read, expected, seconds=TIMEOUT):
    async def look():
        value = read()
        return await value if asyncio.iscoroutine(value) else value

    await until(look, lambda seen: seen == expected, expected, seconds)


async def list_origins(nacos):
    return {i.port: i.metadata.get("sourceClusterId", "") for i in await nacos.instances(nacos.service())}


async def list_skipped(bridge):
    return sorted((item["name"].split(":")[1], item["reason"]) for item in (await bridge.status())["skipped"])


@pytest.fixture
async def sides(make_sides):
    async with make_sides(with_remote=False) as sides:
        yield sides


async def start_bridge(sides, nacos):
    return await sides.bridge(f"--remote={nacos.address}", f"--namespaces=public={nacos.namespace}")


async def test_starting_instances_do_not_trip_the_protection_threshold(sides, nacos):
    east, service = await sides.client(sides.local), nacos.service()
    await nacos.register(service, [host(1)])
    await nacos.update_service(service, 0.5)
    east.put(entry(2, alive=False), entry(3, alive=False), entry(4))
    await start_bridge(sides, nacos)
    await wait_for(lambda: list_origins(nacos), {1: "", 4: "east"})
    east.put(entry(2), entry(4, alive=False))
    await wait_for(lambda: list_origins(nacos), {1: "", 2: "east"})


async def test_a_service_accepts_persistent_instances_after_its_last_copy_is_gone(sides, nacos):
    east = await sides.client(sides.local)
    east.put(entry(1))
    await start_bridge(sides, nacos)
    await wait_for(lambda: list_origins(nacos), {1: "east"})
    east.remove(entry(1).ref)

    async def try_persistent():
        with contextlib.suppress(NacosError):
            await nacos.register_persistent(nacos.service(), "127.0.0.1", 2)
        return await list_origins(nacos)

    # By default, Nacos takes up to two minutes to remove an empty service.
    await wait_for(try_persistent, {2: ""}, 150)


async def test_native_instances_are_imported_or_reported_after_their_copies_were_edited(sides, nacos):
    east, service = await sides.client(sides.local), nacos.service()

    def list_local():
        return {
            i.port: (i.metadata.get("sourceClusterId"), i.weight) for i in east.follow(ORDERS).view.instances
        }

    east.put(entry(1), entry(2))
    bridge = await start_bridge(sides, nacos)
    await wait_for(lambda: list_origins(nacos), {1: "east", 2: "east"})
    for copy in await nacos.instances(service):
        await nacos.edit_instance(
            service, copy.ip, copy.port, weight=5, enabled=copy.port == 1, metadata=copy.metadata
        )
    await wait_for(lambda: list_origins(nacos), {1: "east"})

    # The rollback restarts the bridge. An older bridge still exports port 3, and port 4 is taken offline.
    await bridge.end()
    east.remove(entry(1).ref, entry(2).ref)
    await nacos.register(service, [host(1), host(2), host(3, metadata={"sourceClusterId": "north"}), host(4)])
    await nacos.edit_instance(service, "127.0.0.1", 4, enabled=False)
    bridge = await start_bridge(sides, nacos)
    await wait_for(list_local, {1: ("west", 5)})
    await wait_for(lambda: list_skipped(bridge), [("1", "leftover_edit"), ("2", "leftover_edit")])

    # The operator follows the advice in the report.
    for port in 1, 2:
        await nacos.edit_instance(service, "127.0.0.1", port, weight=1, enabled=True, metadata={})
    await wait_for(list_local, {1: ("west", 1), 2: ("west", 1)})
    await wait_for(lambda: list_skipped(bridge), [])
    assert await list_origins(nacos) == {1: "", 2: "", 3: "north"}


@pytest.mark.thorough
async def test_growing_services_move_to_other_connections_without_a_gap(sides, fake_nacos):
    """Only the fake reveals the size of a replication message, which a standalone Nacos never sends."""
    east, names, ports = await sides.client(sides.local), ("a", "b", "c"), range(1, 501)
    keys = [ORDERS._replace(name=name) for name in names]
    east.put(*(entry(port, name) for name in names for port in ports))
    bridge = await sides.bridge(f"--remote={fake_nacos.address}", "--direction=export")
    await bridge.wait_for_metric("rollbook_bridge_copies", 1500, direction="export")

    def count_publishers():
        return sum(len(fake_nacos.batches[key]) for key in keys)

    seen, push = [], fake_nacos.push_service

    def record_push(key):
        seen.append(({i.port for i in fake_nacos.instances(key)}, count_publishers()))
        push(key)

    fake_nacos.push_service = record_push
    large = {"text": "\x01" * 900}  # each character takes six bytes in JSON
    for name in names:
        east.put(*(entry(port, name, metadata=large) for port in ports))
    await wait_for(
        lambda: all("text" in h["metadata"] for k in keys for h in fake_nacos.list_hosts(k)),
        True,
        seconds=LONG_TIMEOUT,
    )
    await wait_for(count_publishers, len(keys))
    assert all(listed == set(ports) for listed, _ in seen)
    assert max(publishers for _, publishers in seen) > len(keys)
    assert MAX_SHARED_BYTES / 2 < fake_nacos.largest_replication <= MAX_SHARED_BYTES

    fake_nacos.push_service = push
    east.put(*(entry(port, "a", metadata=large) for port in range(501, 1501)))

    async def count_accounted_for():
        status = await bridge.status()
        return status["copies"]["instances"]["export"] + status["skipped_count"]

    await wait_for(count_accounted_for, 2500)
    assert {reason for _, reason in await list_skipped(bridge)} == {"limit"}
    assert MAX_SERVICE_BYTES * 0.9 < fake_nacos.largest_replication <= MAX_SERVICE_BYTES < MAX_MESSAGE_BYTES


@pytest.mark.parametrize("text", ["x", '"', "\x01", "é", "😀"])
def test_the_estimate_includes_escapes_and_base64(text):
    def measure(count):
        copy = Instance(key="127.0.0.1:1:DEFAULT", ip="127.0.0.1", port=1, metadata={"v": text * count})
        return measure_batch(ORDERS, {copy.key: copy}).size

    # Java writes only characters outside the Basic Multilingual Plane as escapes.
    size = len(json.dumps(text, ensure_ascii=ord(text) > 0xFFFF).encode()) - 2
    assert measure(300) - measure(0) == size * 400


async def test_exporting_stops_if_the_server_lists_a_copy_as_a_native_instance(sides, fake_nacos):
    list_hosts = fake_nacos.list_hosts
    fake_nacos.list_hosts = lambda key: [h | {"metadata": {}, "instanceId": None} for h in list_hosts(key)]
    east = await sides.client(sides.local)
    east.put(entry(1))
    bridge = await sides.bridge(f"--remote={fake_nacos.address}")
    await wait_for(lambda: list_skipped(bridge), [("1", "not_converging")])
    fake_nacos.list_hosts = list_hosts
    east.put(entry(2))
    await wait_for(lambda: [i.port for i in fake_nacos.instances(ORDERS)], [2])
    assert fake_nacos.requests["BatchInstanceRequest"] == MAX_REPAIRS + 1


async def test_removals_reach_nacos_while_a_service_waits_for_a_new_connection(sides, fake_nacos):
    east, large = await sides.client(sides.local), {"text": "\x01" * 900}
    east.put(entry(1), entry(2), *(entry(port, "large", metadata=large) for port in range(1, 501)))
    await sides.bridge(f"--remote={fake_nacos.address}", "--direction=export")
    await wait_for(
        lambda: [len(fake_nacos.instances(ORDERS._replace(name=n))) for n in ("orders", "large")], [2, 500]
    )
    fake_nacos._grpc.close()  # existing connections stay open
    east.put(*(entry(port, metadata=large) for port in range(3, 300)))
    await wait_for(lambda: len(east.follow(ORDERS).view.instances), 299)
    east.remove(entry(1).ref)
    await wait_for(lambda: {i.port for i in fake_nacos.instances(ORDERS)} & {1, 2, 299}, {2})

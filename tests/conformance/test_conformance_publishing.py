"""Registration semantics: replacement per connection, batches, duplicate addresses, and persistence."""

import asyncio
import contextlib

import pytest
from tests.support.network.ports import free_port

from rollbook import Entry
from sdks import GRPC, HTTP, KINDS, entry

BATCH_DEREGISTER = ("python", "java", "java3")


@pytest.fixture(params=GRPC)
def grpc_kind(request):
    return request.param


async def test_second_instance_on_a_grpc_connection_replaces_the_first(
    registry, client_pool, service, grpc_kind
):
    client, listener = await client_pool.client(grpc_kind, "publishes"), await client_pool.client("java")
    await listener.subscribe(service)
    await client.register(service, entry(1))
    await listener.sees_ports(service, 1)
    await client.register(service, entry(2))
    await listener.sees_ports(service, 2)
    assert [i["port"] for i in await registry.native_instances(service)] == [2]
    await client.deregister(service, entry(2))
    await listener.sees_ports(service)


@pytest.mark.parametrize("http_kind", HTTP)
async def test_a_second_instance_over_http_is_added_to_the_first(registry, client_pool, service, http_kind):
    client, listener = await client_pool.client(http_kind, "publishes"), await client_pool.client("java")
    await listener.subscribe(service)
    await client.register(service, entry(1))
    await client.register(service, entry(2))
    await listener.sees_ports(service, 1, 2)
    await client.deregister(service, entry(1))
    await listener.sees_ports(service, 2)
    await client.deregister(service, entry(2))
    await listener.sees_ports(service)


async def test_grpc_deregistration_ignores_the_instance_address(client_pool, service):
    # Only the Go client sends the address to the registry without checking it first.
    client, listener = await client_pool.client("go", "publishes"), await client_pool.client("java")
    await listener.subscribe(service)
    await client.register(service, entry(1))
    await listener.sees_ports(service, 1)
    await client.deregister(service, entry(9, ip="10.99.99.99"))
    await listener.sees_ports(service)


async def test_a_smaller_batch_replaces_the_previous_one(registry, client_pool, service, grpc_kind):
    client, listener = await client_pool.client(grpc_kind, "publishes"), await client_pool.client("python")
    await listener.subscribe(service)
    three = [entry(1, metadata={"n": "1"}), entry(2, weight=2.0), entry(3, cluster="CL-A")]
    await client.batch(service, *three)
    seen = await listener.sees_ports(service, 1, 2, 3)
    assert seen.host_at("10.20.30.40:1")["metadata"] == {"n": "1"}
    assert seen.host_at("10.20.30.40:2")["weight"] == 2.0
    assert seen.host_at("10.20.30.40:3")["cluster"] == "CL-A"
    if grpc_kind in BATCH_DEREGISTER:
        await client.batch_deregister(service, three[1])
    else:
        await client.batch(service, three[0], three[2])
    await listener.sees_ports(service, 1, 3)
    assert [len(s.hosts) for s in listener.seen(service) if s.hosts] == [3, 2], "batch was not atomic"
    if grpc_kind in BATCH_DEREGISTER:
        await client.batch_deregister(service, three[0], three[2])
    else:
        await client.deregister(service, three[0])
    await listener.sees_ports(service)
    assert await registry.native_instances(service) == []


@pytest.mark.parametrize("updating", ["python", "go"])
async def test_an_update_changes_the_registered_instance(registry, client_pool, service, updating):
    client, listener = await client_pool.client(updating, "publishes"), await client_pool.client("java")
    await listener.subscribe(service)
    await client.register(service, entry(1, metadata={"version": "1"}))
    await listener.sees_ports(service, 1)
    await client.update(service, entry(1, metadata={"version": "2"}, weight=7.0))
    seen = await listener.sees(service, lambda seen: seen.hosts and seen.hosts[0]["weight"] == 7.0)
    assert seen.hosts[0]["metadata"] == {"version": "2"}
    (instance,) = await registry.native_instances(service)
    assert (instance["weight"], instance["metadata"]) == (7.0, {"version": "2"})
    await client.deregister(service, entry(1))


@pytest.mark.parametrize("http_kind", HTTP)
async def test_an_update_over_http_is_pushed_and_survives_the_next_registration(
    registry, client_pool, service, http_kind
):
    client = await client_pool.client(http_kind, "publishes")
    listeners = [await client_pool.client(kind) for kind in KINDS]
    for listener in listeners:
        await listener.subscribe(service)
    await client.register(service, entry(1, metadata={"a": "1"}))
    put = {"serviceName": service, "ip": "10.20.30.40", "port": 1, "weight": 5, "metadata": '{"b":"2"}'}
    assert await registry.v1("PUT", "instance", **put) == "ok"
    for listener in listeners:
        seen = await listener.sees(service, lambda seen: seen.hosts and seen.hosts[0]["weight"] == 5)
        assert seen.hosts[0]["metadata"] == {"a": "1", "b": "2"}, listener.kind
    # An administrator's change takes precedence over the client's registration.
    await client.register(service, entry(1, metadata={"a": "3"}))
    for listener in listeners:
        seen = await listener.sees(
            service, lambda seen: seen.hosts and seen.hosts[0]["metadata"] == {"a": "3", "b": "2"}
        )
        assert seen.hosts[0]["weight"] == 5, listener.kind
    await client.deregister(service, entry(1))


async def test_identical_registrations_of_one_address_are_listed_once(registry, client_pool, service):
    first, second = (
        await client_pool.client("python", "publishes"),
        await client_pool.client("go", "publishes"),
    )
    listener = await client_pool.client("java")
    await listener.subscribe(service)
    await asyncio.gather(*(c.register(service, entry(1, metadata={"v": "1"})) for c in (first, second)))
    await listener.sees_ports(service, 1)
    await first.deregister(service, entry(1))
    # That deregistration has no visible effect, so trigger a push to confirm that the instance remains.
    await first.register(service, entry(2))
    await listener.sees_ports(service, 1, 2)
    await first.deregister(service, entry(2))
    await second.deregister(service, entry(1))
    await listener.sees_ports(service)
    assert all(len(s.hosts) == len(set(s.addresses)) for s in listener.seen(service))


async def test_different_registrations_of_one_address_are_both_listed(registry, client_pool, service):
    first, second = (
        await client_pool.client("python", "publishes"),
        await client_pool.client("java", "publishes"),
    )
    listener = await client_pool.client("go")
    await listener.subscribe(service)
    await first.register(service, entry(1, metadata={"v": "1"}))
    await second.register(service, entry(1, metadata={"v": "2"}))
    seen = await listener.sees_ports(service, 1, 1)
    assert sorted(h["metadata"]["v"] for h in seen.hosts) == ["1", "2"]
    await first.deregister(service, entry(1))
    seen = await listener.sees_ports(service, 1)
    assert seen.hosts[0]["metadata"] == {"v": "2"}
    await second.deregister(service, entry(1))
    await listener.sees_ports(service)


@contextlib.asynccontextmanager
async def listening():
    """Accept connections, so that health checks succeed. Yields the port and the server."""
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", free_port())
    async with server:
        yield server.sockets[0].getsockname()[1], server


async def test_persistent_instance_outlives_its_client_and_is_health_checked(
    registry, client_pool, own_clients, service, kind
):
    listener = await client_pool.client("java" if kind != "java" else "go")
    await listener.subscribe(service)
    async with listening() as (port, server):
        instance = entry(port, ip="127.0.0.1", ephemeral=False, metadata={"v": "1"})
        publisher = await own_clients.start_client(kind)
        await publisher.register(service, instance)
        seen = await listener.sees_ports(service, port)
        assert (seen.hosts[0]["ephemeral"], seen.hosts[0]["healthy"]) == (False, True)
        await publisher.kill()
        server.close()
        seen = await listener.sees(service, lambda seen: [h["healthy"] for h in seen.hosts] == [False])
        assert seen.hosts[0]["metadata"] == {"v": "1"}
    # Any client can deregister a persistent instance.
    another = await client_pool.client(kind, "publishes")
    await another.deregister(service, instance)
    await listener.sees_ports(service)


async def test_a_service_cannot_have_ephemeral_and_persistent_instances(
    registry, client_pool, own_clients, service
):
    async def registration_error(kind, instance):
        try:
            await (await own_clients.start_client(kind)).register(service, instance)
        except Exception as error:  # noqa: BLE001
            return str(error)
        return ""

    first = await client_pool.client("go", "publishes")
    await first.register(service, entry(1))
    path = "/nacos/v1/ns/instance"
    where = {"serviceName": service, "ip": "10.20.30.40", "port": 2, "ephemeral": "false"}
    status, text = await registry.ask("POST", path, **where)
    assert status == 400
    assert "is ephemeral service, can't register persistent instance" in text
    assert "is ephemeral service, can't register persistent instance" in await registration_error(
        "python", entry(2, ephemeral=False)
    )
    assert [i["port"] for i in await registry.native_instances(service)] == [1]
    await first.deregister(service, entry(1))


async def test_native_and_nacos_instances_at_the_same_address_are_both_listed(
    registry, client_pool, session, service
):
    client, listener = await client_pool.client("go", "publishes"), await client_pool.client("java")
    await listener.subscribe(service)
    await client.register(service, entry(1, metadata={"by": "go"}))
    async with session.register(
        Entry(service=service, ip="10.20.30.40", port=1, metadata={"by": "rollbook"})
    ):
        seen = await listener.sees_ports(service, 1, 1)
        assert sorted(h["metadata"]["by"] for h in seen.hosts) == ["go", "rollbook"]
    await listener.sees_ports(service, 1)
    await client.deregister(service, entry(1))

"""Unusual but valid input: names, IPv6 addresses, health, weights, protection thresholds and long lists."""

import asyncio

import pytest

from sdks import GRPC, HTTP, KINDS, addresses, entry

DUBBO = "providers:org.acme.api.OrderService:1.0.0:"
"""A Dubbo service name, which consists of the side, interface, version, and an optional group."""


@pytest.mark.parametrize("group", ["DEFAULT_GROUP", "mapping-a.b:c_D-1"])
async def test_dubbo_service_names_are_accepted(registry, client_pool, kind, group):
    service = f"{DUBBO}{kind}"
    publisher, listener = await client_pool.client(kind, "publishes"), await client_pool.client(kind)
    await listener.subscribe(service, group=group)
    await publisher.register(service, entry(20880, metadata={"dubbo": "2.0.2"}), group=group)
    seen = await listener.sees_ports(service, 20880, group=group)
    assert seen.hosts[0]["metadata"] == {"dubbo": "2.0.2"}
    assert service in (await listener.services(group=group, size=100))[1]
    await publisher.deregister(service, entry(20880), group=group)


async def test_an_ipv6_address_arrives_unchanged(client_pool, service, kind):
    publisher = await client_pool.client(kind, "publishes")
    listeners = [await client_pool.client(other) for other in KINDS]
    for listener in listeners:
        await listener.subscribe(service)
    instance = entry(8080, ip="fd00::1:2")
    await publisher.register(service, instance)
    for listener in listeners:
        seen = await listener.sees_ports(service, 8080)
        assert seen.hosts[0]["ip"] == "fd00::1:2", listener.kind
    await publisher.deregister(service, instance)


@pytest.mark.parametrize("grpc_kind", GRPC)
async def test_grpc_instance_keeps_its_client_reported_health(registry, client_pool, service, grpc_kind):
    publisher = await client_pool.client(grpc_kind, "publishes")
    listeners = [await client_pool.client(other) for other in KINDS]
    for listener in listeners:
        await listener.subscribe(service)
    for healthy in (False, True):
        await publisher.register(service, entry(8080, healthy=healthy))
        for listener in listeners:
            await listener.sees(
                service, lambda seen, wanted=healthy: [h["healthy"] for h in seen.hosts] == [wanted]
            )
        assert [i["healthy"] for i in await registry.native_instances(service)] == [healthy]
    await publisher.deregister(service, entry(8080))


async def test_an_instance_with_weight_0_is_listed_but_not_selected(client_pool, service, kind):
    publisher, client = await client_pool.client("go", "publishes"), await client_pool.client(kind)
    await client.subscribe(service)
    await publisher.batch(service, entry(1, weight=0.0), entry(2))
    await client.sees_ports(service, 1, 2)
    assert addresses(await client.select(service)) == ["10.20.30.40:2"]
    await publisher.deregister(service, entry(1))


async def test_protection_threshold_marks_instances_healthy_only_for_nacos_clients(
    registry, client_pool, service, kind
):
    client = await client_pool.client(kind)
    for port, timeout_ms in ((1, 600_000), (2, 1500)):
        times = {"preserved.heart.beat.timeout": str(timeout_ms), "preserved.ip.delete.timeout": "900000"}
        body = {"ip": "10.20.30.40", "port": port, "metadata": times}
        status, answer = await registry.ask("POST", f"/services/{service}/instances", body=body)
        assert status == 201, answer
    await client.subscribe(service)
    await client.sees(service, lambda seen: [h["healthy"] for h in seen.hosts].count(False) == 1)
    assert await registry.v1("PUT", "service", serviceName=service, protectThreshold="0.5") == "ok"
    await client.sees(service, lambda seen: [h["healthy"] for h in seen.hosts] == [True, True])
    assert sorted(i["healthy"] for i in await registry.native_instances(service)) == [False, True]
    assert await registry.v1("PUT", "service", serviceName=service, protectThreshold="0.4") == "ok"
    await client.sees(service, lambda seen: [h["healthy"] for h in seen.hosts].count(False) == 1)


async def test_all_clients_receive_a_long_list(client_pool, service):
    publisher = await client_pool.client("java", "publishes")
    listeners = [await client_pool.client(kind) for kind in KINDS]
    for listener in listeners:
        await listener.subscribe(service)
    many = [entry(port, metadata={"zone": "b", "version": f"{port}"}) for port in range(1, 2001)]
    await publisher.batch(service, *many)
    await asyncio.gather(
        *(listener.sees(service, lambda seen: len(seen.hosts) == len(many)) for listener in listeners)
    )
    await publisher.batch_deregister(service, *many[1:])
    await asyncio.gather(*(listener.sees_ports(service, 1) for listener in listeners))
    await publisher.deregister(service, many[0])


@pytest.mark.thorough
async def test_twelve_clients_of_one_service_discover_each_other(own_clients, service):
    # Half of the clients use gRPC, and the other half use HTTP.
    clients = await asyncio.gather(*(own_clients.start_client(kind) for kind in ("go", "node") * 6))
    await asyncio.gather(*(client.subscribe(service) for client in clients))
    await asyncio.gather(*(client.register(service, entry(port)) for port, client in enumerate(clients, 1)))
    all_ports = range(1, len(clients) + 1)
    await asyncio.gather(*(client.sees_ports(service, *all_ports) for client in clients))
    await asyncio.gather(
        *(client.deregister(service, entry(port)) for port, client in enumerate(clients, 1) if port > 2)
    )
    await asyncio.gather(*(client.sees_ports(service, 1, 2) for client in clients[:2]))


@pytest.mark.parametrize("http_kind", HTTP)
async def test_heartbeat_registers_an_unknown_instance(
    registry, client_pool, own_clients, service, http_kind
):
    # A running client restores an instance that an administrator has deleted.
    client = await own_clients.start_client(
        http_kind, **({"first_beat": 1000} if http_kind == "node" else {})
    )
    listener = await client_pool.client("java")
    await listener.subscribe(service)
    await client.register(service, entry(8080, metadata={"preserved.heart.beat.interval": "1000", "v": "1"}))
    await listener.sees_ports(service, 8080)
    status, body = await registry.ask(
        "DELETE", f"/services/{service}/instances/10.20.30.40:8080", force="true"
    )
    assert status == 204, body
    await listener.sees_ports(service)
    seen = await listener.sees_ports(service, 8080)
    assert seen.hosts[0]["metadata"]["v"] == "1"

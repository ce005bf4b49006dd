"""Service discovery works across the official clients, the Rollbook SDK, and plain HTTP."""

import asyncio

import pytest
from tests.support.timeouts import TIMEOUT

from rollbook import Entry
from sdks import KINDS, SdkError, addresses, entry

METADATA = {"version": "2.1", "zone": "b", "note": 'tea, coffee = ünïcode 茶 {"x": [1]}'}


async def wait_for_ports_everywhere(client_pool, registry, session, service, *ports):
    """Wait until every subscriber and the native API report exactly these ports."""
    listeners = [await client_pool.client(kind) for kind in KINDS]
    await asyncio.gather(*(listener.sees_ports(service, *ports) for listener in listeners))
    await registry.wait_for_native_instances(
        service, lambda seen: sorted(i["port"] for i in seen) == sorted(ports)
    )
    subscription = await session.subscribe(service)
    async with asyncio.timeout(TIMEOUT):
        await subscription.wait_for(lambda seen: sorted(i.port for i in seen) == sorted(ports))


async def subscribe_all(client_pool, session, service):
    await asyncio.gather(*[(await client_pool.client(kind)).subscribe(service) for kind in KINDS])
    await session.subscribe(service)


async def test_all_clients_see_registrations_and_deregistrations_of_each_kind(
    registry, client_pool, session, service, kind
):
    # Some clients ignore an empty list, so keep one instance registered throughout.
    async with session.register(Entry(service=service, ip="10.20.30.1", port=1)):
        await subscribe_all(client_pool, session, service)
        await wait_for_ports_everywhere(client_pool, registry, session, service, 1)
        publisher = await client_pool.client(kind, "publishes")
        await publisher.register(service, entry(8080))
        await wait_for_ports_everywhere(client_pool, registry, session, service, 1, 8080)
        await publisher.deregister(service, entry(8080))
        await wait_for_ports_everywhere(client_pool, registry, session, service, 1)


async def test_all_clients_see_native_api_and_sdk_registrations(registry, client_pool, session, service):
    async with session.register(Entry(service=service, ip="10.20.30.1", port=1)):
        await subscribe_all(client_pool, session, service)
        path = f"/services/{service}/instances"
        status, body = await registry.ask("POST", path, body={"ip": "10.20.30.40", "port": 8080})
        assert status == 201, body
        await wait_for_ports_everywhere(client_pool, registry, session, service, 1, 8080)
        async with session.register(Entry(service=service, ip="10.20.30.40", port=8081)):
            await wait_for_ports_everywhere(client_pool, registry, session, service, 1, 8080, 8081)
        status, body = await registry.ask("DELETE", f"{path}/10.20.30.40:8080")
        assert status == 204, body
        await wait_for_ports_everywhere(client_pool, registry, session, service, 1)


async def test_metadata_and_weight_arrive_unchanged(registry, client_pool, session, service, kind):
    publisher = await client_pool.client(kind, "publishes")
    await subscribe_all(client_pool, session, service)
    await publisher.register(service, entry(8080, weight=3.5, metadata=METADATA))
    for listener in [await client_pool.client(kind) for kind in KINDS]:
        host = (await listener.sees_ports(service, 8080)).host_at("10.20.30.40:8080")
        assert host["metadata"] == METADATA, listener.kind
        assert host["weight"] == 3.5, listener.kind
        assert (host["healthy"], host["enabled"], host["ephemeral"]) == (True, True, True), listener.kind
        assert host["cluster"] == "DEFAULT", listener.kind
    (instance,) = await registry.native_instances(service)
    assert instance["metadata"] == METADATA
    assert instance["weight"] == 3.5
    await publisher.deregister(service, entry(8080))


async def test_instance_id_has_the_nacos_format(client_pool, registry, service, kind):
    publisher = await client_pool.client(kind, "publishes")
    await publisher.register(service, entry(8080, cluster="CL-A"))
    body = await registry.v1("GET", "instance/list", serviceName=service)
    (host,) = body["hosts"]
    # As in Nacos, the protocol decides which form of the service name the ID contains.
    assert host["instanceId"] in {
        f"10.20.30.40#8080#CL-A#DEFAULT_GROUP@@{service}",
        f"10.20.30.40#8080#CL-A#{service}",
    }
    await publisher.deregister(service, entry(8080, cluster="CL-A"))


async def test_custom_id_of_a_native_instance_is_preserved(registry, client_pool, service):
    await asyncio.gather(*[(await client_pool.client(kind)).subscribe(service) for kind in KINDS])
    body = {"ip": "10.20.30.40", "port": 8080, "instance_id": "orders:8080:host-7"}
    status, answer = await registry.ask("POST", f"/services/{service}/instances", body=body)
    assert status == 201, answer
    for listener in [await client_pool.client(kind) for kind in KINDS]:
        host = (await listener.sees_ports(service, 8080)).host_at("10.20.30.40:8080")
        assert host["id"] == "orders:8080:host-7", listener.kind


async def test_health_change_of_a_native_instance_is_pushed(registry, client_pool, service):
    await asyncio.gather(*[(await client_pool.client(kind)).subscribe(service) for kind in KINDS])
    instance = {
        "ip": "10.20.30.40",
        "port": 8080,
        "metadata": {"preserved.heart.beat.timeout": "2000", "preserved.ip.delete.timeout": "60000"},
    }
    status, answer = await registry.ask("POST", f"/services/{service}/instances", body=instance)
    assert status == 201, answer
    for healthy in (False, True):
        if healthy:
            status, answer = await registry.ask("PUT", f"/services/{service}/instances/10.20.30.40:8080/beat")
            assert status == 202, answer
        for listener in [await client_pool.client(kind) for kind in KINDS]:
            await listener.sees(
                service, lambda seen, wanted=healthy: [h["healthy"] for h in seen.hosts] == [wanted]
            )


async def test_only_the_native_api_lists_disabled_instances(registry, client_pool, session, service, kind):
    publisher = await client_pool.client(kind, "publishes")
    listeners = [await client_pool.client(kind) for kind in KINDS]
    async with session.register(Entry(service=service, ip="10.20.30.1", port=1)):
        await subscribe_all(client_pool, session, service)
        await publisher.register(service, entry(8080, enabled=False))
        await registry.wait_for_native_instances(service, lambda seen: len(seen) == 2)
        assert {i["port"]: i["enabled"] for i in await registry.native_instances(service)} == {
            1: True,
            8080: False,
        }
        body = await registry.v1("GET", "instance/list", serviceName=service)
        assert addresses(body["hosts"]) == ["10.20.30.1:1"]
        for listener in listeners:
            await listener.sees_ports(service, 1)
            seen = {a for s in listener.seen(service) for a in s.addresses}
            assert seen == {"10.20.30.1:1"}, listener.kind
        # Enabling the instance makes it visible to Nacos clients.
        await publisher.register(service, entry(8080))
        await wait_for_ports_everywhere(client_pool, registry, session, service, 1, 8080)
        await publisher.deregister(service, entry(8080))


async def test_a_subscriber_of_a_cluster_sees_only_that_cluster(
    registry, client_pool, session, service, kind
):
    listener = await client_pool.client(kind)
    async with session.register(
        Entry(service=service, ip="10.20.30.40", port=1, cluster="CL-A"),
        Entry(service=service, ip="10.20.30.40", port=2, cluster="CL-B"),
    ):
        await listener.subscribe(service, "CL-A")
        seen = await listener.sees(service, lambda seen: seen.hosts, "CL-A")
        assert seen.addresses == ["10.20.30.40:1"]
        async with session.register(
            Entry(service=service, ip="10.20.30.40", port=3, cluster="CL-B"),
            Entry(service=service, ip="10.20.30.40", port=4, cluster="CL-A"),
        ):
            both = ["10.20.30.40:1", "10.20.30.40:4"]
            await listener.sees(service, lambda seen: seen.addresses == both, "CL-A")
            assert addresses(await listener.select(service, "CL-A")) == both
            assert addresses(await listener.select(service, "CL-A", "CL-B")) == [
                f"10.20.30.40:{port}" for port in (1, 2, 3, 4)
            ]
        received = {a for s in listener.seen(service, "CL-A") for a in s.addresses}
        assert received == {"10.20.30.40:1", "10.20.30.40:4"}


async def test_groups_are_isolated(registry, client_pool, session, service, kind):
    publisher, listener = await client_pool.client(kind, "publishes"), await client_pool.client(kind)
    await publisher.register(service, entry(1), group="RED")
    await publisher.register(service, entry(2), group="BLUE")
    for group, port in (("RED", 1), ("BLUE", 2)):
        await listener.subscribe(service, group=group)
        seen = await listener.sees_ports(service, port, group=group)
        assert seen.hosts[0]["id"].startswith(f"10.20.30.40#{port}#")
        assert [i["port"] for i in await registry.native_instances(service, group=group)] == [port]
        body = await registry.v1("GET", "instance/list", serviceName=f"{group}@@{service}")
        assert [h["port"] for h in body["hosts"]] == [port]
    assert await registry.native_instances(service) == []
    await publisher.deregister(service, entry(1), group="RED")
    await publisher.deregister(service, entry(2), group="BLUE")


async def test_namespaces_are_isolated(registry, client_pool, own_clients, service, kind):
    here, there = (
        await client_pool.client(kind, "publishes"),
        await own_clients.start_client(kind, namespace="elsewhere-1"),
    )
    await here.register(service, entry(1))
    await there.register(service, entry(2))
    await there.subscribe(service)
    await there.sees_ports(service, 2)
    assert [i["port"] for i in await registry.native_instances(service)] == [1]
    assert [i["port"] for i in await registry.native_instances(service, namespace="elsewhere-1")] == [2]
    await here.deregister(service, entry(1))


async def test_unhealthy_instances_are_listed_but_not_selected(registry, client_pool, service, kind):
    client = await client_pool.client(kind)
    # Neither instance sends heartbeats, but the first has a timeout long enough to stay healthy.
    for port, timeout_ms in ((1, 600_000), (2, 1500)):
        times = {"preserved.heart.beat.timeout": str(timeout_ms), "preserved.ip.delete.timeout": "900000"}
        body = {"ip": "10.20.30.40", "port": port, "metadata": times}
        status, answer = await registry.ask("POST", f"/services/{service}/instances", body=body)
        assert status == 201, answer
    await client.subscribe(service)
    seen = await client.sees(service, lambda seen: [h["healthy"] for h in seen.hosts].count(False) == 1)
    assert seen.host_at("10.20.30.40:2")["healthy"] is False
    assert addresses(await client.select(service, healthy=True)) == ["10.20.30.40:1"]
    assert addresses(await client.select(service, healthy=False)) == ["10.20.30.40:2"]
    body = await registry.v1("GET", "instance/list", serviceName=service, healthyOnly="true")
    assert [h["port"] for h in body["hosts"]] == [1]


async def test_services_are_listed_in_pages(registry, client_pool, service, kind):
    client = await client_pool.client(kind)
    group = f"G-{service}"[-40:]
    names = [f"page-{n}" for n in range(5)]
    for name in names:
        await registry.v1("POST", "instance", serviceName=name, groupName=group, ip="10.20.30.40", port=1)
    pages = [await client.services(group=group, page=page, size=2) for page in (1, 2, 3)]
    assert [count for count, _ in pages] == [5, 5, 5]
    assert [len(page) for _, page in pages] == [2, 2, 1]
    assert sorted(name for _, page in pages for name in page) == names
    assert await client.services(group="nobody-s") == (0, [])


async def test_clients_report_the_registry_as_available(client_pool, kind):
    client = await client_pool.client(kind)
    assert await client.status() == "UP"


async def test_a_client_receives_nothing_after_unsubscribing(registry, client_pool, session, service, kind):
    client, witness = await client_pool.client(kind), await client_pool.client("go", "publishes")
    async with session.register(Entry(service=service, ip="10.20.30.40", port=1)):
        await client.subscribe(service)
        await client.sees_ports(service, 1)
        await client.unsubscribe(service)
        received = len(client.seen(service))
        await witness.subscribe(service)
        async with session.register(Entry(service=service, ip="10.20.30.40", port=2)):
            await witness.sees_ports(service, 1, 2)
            # Changes are delivered in order, so this one proves that the previous push has gone out.
            async with session.register(Entry(service=service, ip="10.20.30.40", port=3)):
                await witness.sees_ports(service, 1, 2, 3)
        assert len(client.seen(service)) == received
        await witness.unsubscribe(service)


async def test_invalid_cluster_name_is_rejected(own_clients, service):
    # The Java client validates the name locally, whereas the Python client sends it to the registry.
    client = await own_clients.start_client("python")
    with pytest.raises(SdkError):
        await client.register(service, entry(8080, cluster="no good"))


async def test_administrators_see_publishers_and_subscribers(registry, own_clients, service, kind):
    client = await own_clients.start_client(kind)
    await client.subscribe(service)
    await client.register(service, entry(8080))
    await client.sees_ports(service, 8080)
    found = await registry.v1("GET", "service/subscribers", serviceName=service, pageNo=1, pageSize=10)
    assert found["count"] == 1
    assert found["subscribers"][0]["ip"] == "127.0.0.1"

    async def v2(path, **query):
        status, body = await registry.ask("GET", f"/nacos/v2/ns/client{path}", **query)
        assert (status, body["code"]) == (200, 0), body
        return body["data"]

    where = {"serviceName": service, "ip": "10.20.30.40", "port": 8080}
    (published,) = await v2("/service/publisher/list", **where)
    id_ = published["clientId"]
    assert id_ in await v2("/list")
    assert (await v2("", clientId=id_))["ephemeral"] is True
    # An HTTP client is identified by its instance's address, which other clients may have used.
    assert service in {what["serviceName"] for what in await v2("/publish/list", clientId=id_)}
    (listens,) = await v2("/service/subscriber/list", serviceName=service)
    assert listens["ip"] == "127.0.0.1"

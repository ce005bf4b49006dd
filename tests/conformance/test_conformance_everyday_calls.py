"""Commonly used calls that only some of the SDKs provide."""

import asyncio

from sdks import entry


async def test_one_healthy_instance_is_selected(client_pool, service):
    publisher = await client_pool.client("go", "publishes")
    await publisher.batch(service, entry(1, weight=0.0), entry(2, healthy=False), entry(3))
    for kind in ("go", "java", "java3", "java1"):
        client = await client_pool.client(kind)
        chosen = await client.do("select_one", service=service, group="DEFAULT_GROUP", clusters=[])
        assert (kind, chosen["port"]) == (kind, 3)
    await publisher.deregister(service, entry(1))


async def test_java_clients_administer_services_and_instances(registry, client_pool, service):
    # As in Nacos, a service that is created this way can't have ephemeral instances.
    created = {"service": f"{service}-created", "group": "DEFAULT_GROUP"}
    for kind in ("java", "java3", "java1"):
        client = await client_pool.client(kind, "publishes")
        await client.do("create_service", **created, threshold=0.25)
        assert await client.do("query_service", **created) == 0.25
        assert await client.do("delete_service", **created)
        await client.register(service, entry(1))
        await client.update(service, entry(1, weight=7.0, metadata={"zone": "b"}))
        (instance,) = await registry.wait_for_native_instances(
            service, lambda seen: seen and seen[0]["weight"] == 7.0
        )
        assert instance["metadata"]["zone"] == "b"
        await client.deregister(service, entry(1))
        await registry.wait_for_native_instances(service, lambda seen: seen == [])


async def test_java_clients_read_and_listen_in_one_call(client_pool, service):
    editor = await client_pool.client("go")
    await editor.publish_config(service, "a: 1")
    for kind, text in (("java", "a: 2"), ("java3", "a: 3"), ("java1", "a: 4")):
        client, before = await client_pool.client(kind), await editor.get_config(service)
        where = {"data_id": service, "group": "DEFAULT_GROUP"}
        assert await client.do("get_and_listen_config", **where) == before
        await editor.publish_config(service, text)
        await client.sees_text(service, text)
        assert before not in client.seen_texts(service)


async def test_a_go_client_searches_configurations(client_pool, service):
    client = await client_pool.client("go")
    names = [f"{service}-{number}.yaml" for number in range(3)]
    for name in names:
        await client.publish_config(name, "a: 1")
    where = {"data_id": f"{service}-*", "group": "DEFAULT_GROUP", "size": 2}
    pages = [await client.do("search_configs", **where, page=number) for number in (1, 2)]
    assert [page["count"] for page in pages] == [3, 3]
    assert sorted(pages[0]["names"] + pages[1]["names"]) == names


async def test_python_1_client_supports_discovery_and_configurations(
    registry, own_clients, client_pool, service
):
    client, other = await asyncio.gather(own_clients.start_client("python1"), client_pool.client("go"))
    await client.subscribe(service)
    await client.register(service, entry(1, metadata={"a": "1"}, weight=2.0))
    await client.sees_ports(service, 1)
    await other.register(service, entry(2))
    seen = await client.sees_ports(service, 1, 2)
    assert seen.host_at("10.20.30.40:1")["metadata"] == {"a": "1"}
    await other.deregister(service, entry(2))
    await client.sees_ports(service, 1)

    await client.listen_config(service)
    for text in ("name: 杭州\r\n", "a: 2"):
        await other.publish_config(service, text)
        await client.sees_text(service, text)
    assert await client.publish_config(service, "name: 上海 + 100 %")
    assert await other.get_config(service) == await client.get_config(service) == "name: 上海 + 100 %"
    assert await client.remove_config(service)
    assert await other.get_config(service) is None

    # The client's heartbeats have kept the instance healthy.
    assert [instance["healthy"] for instance in await registry.native_instances(service)] == [True]
    await client.deregister(service, entry(1))
    assert await registry.native_instances(service) == []
    await client.close()

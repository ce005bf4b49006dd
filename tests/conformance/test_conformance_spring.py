"""Spring Cloud Alibaba applications register themselves, discover each other, and watch configurations."""

import asyncio

import pytest

from sdks import entry, until


async def test_spring_applications_discover_and_call_each_other_and_deregister(
    registry, own_clients, service
):
    names = [f"{name}-{service[-6:]}" for name in ("orders", "stock")]
    orders, stock = await asyncio.gather(*(own_clients.start_client("spring", name=name) for name in names))
    assert await orders.do("call", service=names[1]) == names[1]
    assert await stock.do("call", service=names[0]) == names[0]
    assert set(names) <= set(await orders.do("services"))
    (instance,) = await registry.native_instances(names[1])
    assert instance["metadata"]["preserved.register.source"] == "SPRING_CLOUD"
    (found,) = await orders.do("list", service=names[1])
    assert found["uri"] == f"http://127.0.0.1:{instance['port']}"

    # The application receives the change without a request to the registry.
    other = await own_clients.start_client("go")
    await other.register(names[1], entry(9))

    async def ports():
        return sorted(one["port"] for one in await orders.do("list", service=names[1]))

    await until(ports, lambda seen: seen == sorted([9, instance["port"]]))
    await other.deregister(names[1], entry(9))
    await until(ports, lambda seen: seen == [instance["port"]])

    # An application that sets its own status to DOWN is hidden from discovery until it is UP again.
    await stock.do("set_status", status="DOWN")
    await until(ports, lambda seen: seen == [])
    await stock.do("set_status", status="UP")
    await until(ports, lambda seen: seen == [instance["port"]])
    await until(lambda: stock.do("status"), lambda status: status == "UP")

    await stock.close()
    # If the application did not deregister, its instance would become unhealthy before it expired.
    left = await registry.wait_for_native_instances(
        names[1], lambda seen: not any(i["healthy"] for i in seen)
    )
    assert left == []
    await until(ports, lambda seen: seen == [])


def config_properties(kind, *configs):
    """Return the properties that name an application's ``shared-configs`` or ``extension-configs``."""
    return {
        f"spring.cloud.nacos.config.{kind}[{number}].{key}": str(value)
        for number, config in enumerate(configs)
        for key, value in config.items()
    }


@pytest.mark.thorough
async def test_shared_and_extension_configs_of_a_spring_application(own_clients, client_pool, service):
    """Each configuration has its own group and format. The application's configuration takes precedence."""
    editor = await client_pool.client("go")
    names = [f"{service}-shared.properties", f"{service}-shared.json", f"{service}-extension.yaml"]
    texts = [
        "a=shared\nb=shared\nc=shared\nd=第一\n",
        '{"b": "second", "c": "second"}',
        "c: extension\ne: extension\n",
    ]
    for name, text, group in zip(names, texts, ("COMMON", "DEFAULT_GROUP", "TEAM"), strict=True):
        await editor.publish_config(name, text, group=group)
    await editor.publish_config(f"{service}.yaml", "e: own\n")
    shop = await own_clients.start_client(
        "spring1",
        name=service,
        properties={
            # Without bootstrap mode, Spring Cloud reads only the configurations in spring.config.import.
            "spring.cloud.bootstrap.enabled": "true",
            "spring.config.import": "",
            "spring.cloud.nacos.config.file-extension": "yaml",
            **config_properties(
                "shared-configs",
                {"data-id": names[0], "group": "COMMON", "refresh": True},
                {"data-id": names[1], "refresh": False},
            ),
            **config_properties("extension-configs", {"data-id": names[2], "group": "TEAM", "refresh": True}),
        },
    )

    async def values():
        return [await shop.do("property", name=name) for name in "abcde"]

    assert await values() == ["shared", "second", "extension", "第一", "own"]
    await editor.publish_config(names[1], '{"b": "not refreshed"}')
    await editor.publish_config(names[0], "a=changed\nd=changed\n", group="COMMON")
    await until(values, lambda seen: seen == ["changed", "second", "extension", "changed", "own"])
    await editor.publish_config(names[2], "c: changed\n", group="TEAM")
    await until(values, lambda seen: seen == ["changed", "second", "changed", "changed", "own"])


async def test_imports_of_a_spring_application(registry, own_clients, client_pool, service):
    """Later imports take precedence.

    An import with ``refreshEnabled=false`` is reloaded only when another import changes.
    """
    editor = await client_pool.client("go")
    quiet, followed, absent = (f"{service}-{n}" for n in ("quiet.yaml", "followed.properties", "absent.yaml"))
    await editor.publish_config(quiet, "a: 1\nb: 1\n", group="TEAM")
    await editor.publish_config(followed, "b=2\n")
    shop = await own_clients.start_client(
        "spring",
        name=service,
        properties={
            "spring.config.import": f"nacos:{quiet}?group=TEAM&refreshEnabled=false,nacos:{followed},"
            f"optional:nacos:{absent}"
        },
    )

    async def values():
        """Return two properties and the greeting of a refresh-scoped bean."""
        return [
            await shop.do("property", name="a"),
            await shop.do("property", name="b"),
            await shop.do("greeting"),
        ]

    async def count_listeners(data_id, group):
        _, found = await registry.ask("GET", "/nacos/v1/cs/configs/listener", dataId=data_id, group=group)
        return len(found["lisentersGroupkeyStatus"])

    assert await values() == ["1", "2", "none"]
    await until(lambda: count_listeners(followed, "DEFAULT_GROUP"), lambda count: count == 1)
    assert await count_listeners(quiet, "TEAM") == 0
    await editor.publish_config(quiet, "a: 3\n", group="TEAM")
    await editor.publish_config(absent, "greeting: hello\n")
    await until(values, lambda seen: seen == ["3", "2", "hello"])
    # Spring keeps the last known values when a configuration is deleted.
    await editor.remove_config(absent)
    await editor.publish_config(followed, "b=4\n")
    await until(values, lambda seen: seen == ["3", "4", "hello"])
    await editor.publish_config(absent, "greeting: good evening")
    await until(values, lambda seen: seen == ["3", "4", "good evening"])

"""Fuzzy watches of services, as used by the Java client of Nacos 3."""

import pytest

from sdks import entry


async def register(registry, name):
    await registry.v1("POST", "instance", serviceName=name, ip="127.0.0.1", port=1, ephemeral="false")


async def remove(registry, name):
    await registry.v1("DELETE", "instance", serviceName=name, ip="127.0.0.1", port=1, ephemeral="false")
    await registry.v1("DELETE", "service", serviceName=name)


async def test_a_watch_reports_which_services_exist(registry, client_pool, service):
    client = await client_pool.client("java3")
    first, second = f"{service}-1", f"{service}-2"
    await register(registry, first)
    await client.do("watch_services", service=f"{service}-*", group="*")
    await client.sees_services(first)
    await register(registry, f"other-{service}")
    await client.register(second, entry(1), group="shop")
    await client.sees_services(first, second)
    await remove(registry, first)
    await client.sees_services(second)

    await client.do("cancel_watch", service=f"{service}-*", group="*")
    await register(registry, first)
    await client.do("watch_services", service=f"other-{service}", group="*")
    await client.sees_services(second, f"other-{service}")
    await client.deregister(second, entry(1), group="shop")


@pytest.mark.thorough
async def test_a_client_catches_up_after_it_reconnects(start_registry):
    registry, client_pool = await start_registry()
    client = await client_pool.start_client("java3")
    for name in ("kept", "removed"):
        await register(registry, name)
    await client.do("watch_services", service="*", group="*")
    await client.sees_services("kept", "removed")
    client.stop()
    await registry.stop()
    await registry.start()
    await remove(registry, "removed")
    await register(registry, "added")
    client.resume_process()
    await client.sees_services("kept", "added")

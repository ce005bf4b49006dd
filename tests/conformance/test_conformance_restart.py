"""The registry restarts at the same address: clients register again, and no instance is reported missing."""

import asyncio

import pytest
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from rollbook import Client, Entry
from sdks import KINDS, entry, until


@pytest.mark.parametrize("how", [pytest.param("SIGTERM", marks=pytest.mark.thorough), "SIGKILL"])
async def test_clients_restore_all_instances_after_a_restart(start_registry, service, how):
    registry, client_pool = await start_registry()
    # Start the Python client last, so that its 30-second check falls within the post-restart grace period.
    clients = {
        kind: await client_pool.start_client(kind)
        for kind in sorted(KINDS, key=lambda kind: kind == "python")
    }
    ports = {kind: port for port, kind in enumerate(clients, 1)}
    async with (
        Client(registry.address, http_port=registry.http_port) as own,
        own.register(Entry(service=service, ip="10.20.30.40", port=100)),
    ):
        subscription = await own.subscribe(service)
        lists = []
        for kind, client in clients.items():
            await client.subscribe(service)
            await client.register(service, entry(ports[kind], metadata={"by": kind}))
        await clients["go"].batch(f"{service}-b", entry(201), entry(202))
        all_ports = sorted([*ports.values(), 100])
        await asyncio.gather(*(client.sees_ports(service, *all_ports) for client in clients.values()))
        async with asyncio.timeout(TIMEOUT):
            await subscription.wait_for(lambda seen: len(seen) == len(all_ports))

        async def watch():
            async for instances in subscription:
                lists.append(instances)  # noqa: PERF401  # the loop runs until it is canceled

        watching = asyncio.create_task(watch())
        leases = await registry.read_gauge("rollbook_leases")
        await registry.stop(kill=how == "SIGKILL")
        await registry.start()
        # Healthy instances of connected clients stay registered.
        await registry.wait_for_native_instances(
            service,
            lambda seen: sorted(i["port"] for i in seen if i["healthy"]) == all_ports,
            LONG_TIMEOUT,
        )
        # They remain registered even after the state restored from before the restart has expired.
        await until(lambda: registry.read_gauge("rollbook_settled"), bool)
        await until(lambda: registry.read_gauge("rollbook_leases"), lambda count: count <= leases)
        seen = await registry.wait_for_native_instances(
            service,
            lambda seen: sorted(i["port"] for i in seen if i["healthy"]) == all_ports,
            LONG_TIMEOUT,
        )
        assert {i["port"]: i["metadata"].get("by") for i in seen if i["port"] < 100} == {
            port: kind for kind, port in ports.items()
        }
        await registry.wait_for_native_instances(
            f"{service}-b", lambda seen: sorted(i["port"] for i in seen) == [201, 202], LONG_TIMEOUT
        )
        watching.cancel()
        for instances in lists:
            assert sorted(i.port for i in instances) == all_ports, "a subscriber saw a false removal"
        # All subscriptions work again: each client receives a new instance.
        async with own.register(Entry(service=service, ip="10.20.30.40", port=101)):
            await asyncio.gather(
                *(client.sees_ports(service, *all_ports, 101) for client in clients.values())
            )


async def test_a_persistent_instance_survives_a_restart_without_its_client(start_registry, service):
    registry, client_pool = await start_registry("--check-deny", "10.0.0.0/8")
    client = await client_pool.start_client("go")
    await client.register(service, entry(1, ephemeral=False, metadata={"v": "1"}))
    await client.kill()
    await registry.stop(kill=True)
    await registry.start()
    (instance,) = await registry.native_instances(service)
    assert (instance["port"], instance["ephemeral"], instance["metadata"]) == (1, False, {"v": "1"})
    listener = await client_pool.start_client("java")
    await listener.subscribe(service)
    await listener.sees_ports(service, 1)


async def test_lists_after_a_restart_have_newer_timestamps(start_registry, service):
    # All SDKs ignore a list that is not newer than the last one.
    registry, _ = await start_registry()
    await registry.v1("POST", "instance", serviceName=service, ip="10.20.30.40", port=1)
    times = []
    for how in (False, True, False):
        body = await registry.v1("GET", "instance/list", serviceName=service)
        times.append(body["lastRefTime"])
        await registry.stop(kill=how)
        await registry.start()
        body = await registry.v1("GET", "instance/list", serviceName=service)
        assert body["lastRefTime"] > times[-1]
        times.append(body["lastRefTime"])
        await registry.v1("POST", "instance", serviceName=service, ip="10.20.30.40", port=len(times))
    assert times == sorted(times)

"""How soon instances are removed after their client shuts down, crashes, or stops sending heartbeats.

On a busy machine, a removal may happen well after its timeout, but it must never happen before.
"""

import asyncio
import time

import pytest

from rollbook import Entry
from sdks import GRPC, HTTP, KINDS, entry

SHORT_TIMEOUTS = {
    "preserved.heart.beat.interval": "1000",
    "preserved.heart.beat.timeout": "3000",
    "preserved.ip.delete.timeout": "6000",
}
"""Instance metadata that shortens the heartbeat interval and timeouts for a v1 client."""


async def fetch_timeouts(registry, service, port):
    """Return the seconds of silence after which the registry marks an instance unhealthy and removes it."""
    path = f"/services/{service}/instances/{entry(port)['ip']}:{port}/explain"
    status, body = await registry.ask("GET", path)
    assert status == 200, body
    (registration,) = body["explanation"]["entries"]
    return registration["unhealthy_after"], registration["remove_after"]


@pytest.mark.parametrize("grpc_kind", GRPC)
async def test_instances_of_a_killed_grpc_client_are_removed_immediately(
    registry, client_pool, own_clients, session, service, grpc_kind
):
    listeners = [await client_pool.client(kind) for kind in KINDS]
    async with session.register(Entry(service=service, ip="10.20.30.1", port=1)):
        for listener in listeners:
            await listener.subscribe(service)
        client = await own_clients.start_client(grpc_kind)
        await client.register(service, entry(8080))
        await asyncio.gather(*(listener.sees_ports(service, 1, 8080) for listener in listeners))
        await client.kill()
        for listener in listeners:
            await listener.sees_ports(service, 1)
            # If the instance had expired instead, the listener would have seen it become unhealthy first.
            hosts = [host for seen in listener.seen(service) for host in seen.hosts]
            assert all(host["healthy"] for host in hosts if host["port"] == 8080), listener.kind
        assert [i["port"] for i in await registry.native_instances(service)] == [1]


async def test_instances_are_removed_after_client_shutdown(registry, own_clients, service, kind):
    client = await own_clients.start_client(kind)
    await client.register(service, entry(8080, metadata=SHORT_TIMEOUTS))
    await registry.wait_for_native_instances(service, lambda seen: [i["port"] for i in seen] == [8080])
    await client.close()
    if kind in HTTP:
        # HTTP clients do not deregister on shutdown, so their instances expire.
        await registry.wait_for_native_instances(service, lambda seen: seen == [])
    else:
        # If the client did not deregister, its instance would become unhealthy before it expired.
        left = await registry.wait_for_native_instances(
            service, lambda seen: not any(i["healthy"] for i in seen)
        )
        assert left == []


@pytest.mark.parametrize("http_kind", HTTP)
async def test_the_instance_of_a_killed_http_client_becomes_unhealthy_and_is_removed(
    registry, client_pool, own_clients, session, service, http_kind
):
    listeners = [await client_pool.client(kind) for kind in KINDS]
    async with session.register(Entry(service=service, ip="10.20.30.1", port=1)):
        for listener in listeners:
            await listener.subscribe(service)
        client = await own_clients.start_client(
            http_kind, **({"first_beat": 1000} if http_kind == "node" else {})
        )
        await client.register(service, entry(8080, metadata=SHORT_TIMEOUTS))
        await asyncio.gather(*(listener.sees_ports(service, 1, 8080) for listener in listeners))
        assert await fetch_timeouts(registry, service, 8080) == (3, 6)
        # Heartbeats keep the instance healthy past the unhealthy timeout.
        await asyncio.sleep(4)
        assert {i["port"]: i["healthy"] for i in await registry.native_instances(service)} == {
            1: True,
            8080: True,
        }
        killed = time.monotonic()
        await client.kill()

        async def wait_for_expiration(listener):
            unhealthy = await listener.sees(
                service,
                lambda seen: (
                    any(h["port"] == 8080 and not h["healthy"] for h in seen.hosts) or len(seen.hosts) == 1
                ),
            )
            return unhealthy, await listener.sees_ports(service, 1)

        for unhealthy, gone in await asyncio.gather(*map(wait_for_expiration, listeners)):
            assert len(unhealthy.hosts) == 2
            # The last heartbeat was sent up to 1 second before the kill.
            assert unhealthy.at - killed >= 2
            assert gone.at - killed >= 5


@pytest.mark.thorough
async def test_the_default_timeouts_are_15_and_30_seconds(registry, client_pool, own_clients, service):
    listener = await client_pool.client("java")
    await listener.subscribe(service)
    client = await own_clients.start_client("java1")
    await client.register(service, entry(8080))
    await listener.sees_ports(service, 8080)
    assert await fetch_timeouts(registry, service, 8080) == (15, 30)
    killed = time.monotonic()
    await client.kill()
    unhealthy = await listener.sees(service, lambda seen: [h["healthy"] for h in seen.hosts] != [True])
    assert [h["healthy"] for h in unhealthy.hosts] == [False]
    gone = await listener.sees_ports(service)
    # The last heartbeat or the registration was sent up to 5 seconds before the kill.
    assert unhealthy.at - killed >= 10
    assert gone.at - killed >= 25
    print(f"unhealthy after {unhealthy.at - killed:.1f} s, removed after {gone.at - killed:.1f} s")

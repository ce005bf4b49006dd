"""Three replicas appear to clients as a single registry, even after a replica crashes."""

import asyncio
import itertools
from functools import partial

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from sdks import GRPC, KINDS, entry, until
from sdks.client_process import BEFORE_FULL_SYNC

TIMES = ("--heartbeat-interval", "2s", "--unhealthy-after", "8s", "--remove-after", "16s")


@pytest.mark.thorough
async def test_discovery_works_across_replicas_and_survives_a_replica_crash(replicas, service):
    three, client_pool = await replicas(*TIMES)
    clients = {kind: await client_pool.start_client(kind) for kind in KINDS}
    ports = {kind: port for port, kind in enumerate(clients, 1)}
    for kind, client in clients.items():
        await client.subscribe(service)
        await client.register(service, entry(ports[kind]))
    all_ports = sorted(ports.values())
    await asyncio.gather(*(client.sees_ports(service, *all_ports) for client in clients.values()))
    # Nacos 1 clients spread their heartbeats across replicas. Let them do so past the unhealthy timeout.
    await asyncio.sleep(10)

    def all_healthy(seen):
        return sorted(i["port"] for i in seen if i["healthy"]) == all_ports

    await three.wait_for_instances_on_all(service, all_healthy)
    received = {kind: len(client.seen(service)) for kind, client in clients.items()}

    await three.all[0].stop(kill=True)
    for survivor in three.all[1:]:
        # Until the killed replica's leases expire, they would hide a client's failure to register again.
        await until(
            partial(survivor.ask, "GET", "/cluster"), lambda seen: "0" not in seen[1]["streams"], LONG_TIMEOUT
        )
    await three.wait_for_instances_on_all(service, all_healthy)
    for kind, client in clients.items():
        for seen in client.seen(service)[received[kind] :]:
            assert sorted(h["port"] for h in seen.hosts) == all_ports, f"{kind} missed an instance"

    # Clients of the killed replica have failed over, so they can still register and receive changes.
    for kind in GRPC:
        await clients[kind].register(f"{service}-later", entry(ports[kind]))
    later = await client_pool.start_client("go", server=three.all[1].server)
    await later.register(service, entry(100))
    await asyncio.gather(*(client.sees_ports(service, *all_ports, 100) for client in clients.values()))
    await three.wait_for_instances_on_all(f"{service}-later", lambda seen: len(seen) == len(GRPC))


@pytest.mark.thorough
async def test_configurations_stay_consistent_while_replicas_are_killed_in_turn(etcd, replicas):
    """Clients reach the latest version without reverting to older content or losing their cached copy."""
    three, client_pool = await replicas("--etcd-endpoints", ",".join(etcd.urls))
    versions = itertools.count(1)

    async def publish(one, data_id="app.yaml"):
        text = f"version: {next(versions)}"
        names = {"dataId": data_id, "group": "DEFAULT_GROUP"}
        assert await one.ask("POST", "/nacos/v1/cs/configs", content=text, **names) == (200, True)
        return text

    same = await publish(three.all[0], "same.yaml")
    first = await publish(three.all[0])
    clients = await asyncio.gather(*(client_pool.start_client(kind) for kind in KINDS))
    for client in clients:
        await client.listen_config("app.yaml")
        await client.listen_config("same.yaml")
    await asyncio.gather(*(client.sees_text("app.yaml", first) for client in clients))
    for number, killed in enumerate(three.all):
        await publish(killed)
        await killed.stop(kill=True)
        last = await publish(three.all[number - 1])
        await killed.start()
        await three.ready(killed)
    await asyncio.gather(
        *(client.sees_text("app.yaml", last, timeout=BEFORE_FULL_SYNC) for client in clients)
    )
    for client in clients:
        assert await client.get_config("app.yaml") == last
        assert await client.get_config("same.yaml") == same
        assert set(client.seen_texts("same.yaml")) == {same}
        seen = [int(text.removeprefix("version: ")) for text in client.seen_texts("app.yaml")]
        assert seen == sorted(set(seen)), client.kind

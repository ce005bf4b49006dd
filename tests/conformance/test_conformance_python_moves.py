"""The Python client keeps correct lists and its own instances when it moves to another server."""

import asyncio
import time

from rollbook_registry.api.nacos.last_ref_time import MAX_AGE_MILLIS
from sdks import entry, until


async def test_a_disk_cache_from_another_server_is_replaced(
    registry, own_clients, start_registry, service, tmp_path
):
    new, new_clients = await start_registry()
    await new.v1("POST", "instance", serviceName=service, ip="10.20.30.40", port=2)
    listed_at = (await new.v1("GET", "instance/list", serviceName=service))["lastRefTime"]
    await asyncio.sleep((listed_at + MAX_AGE_MILLIS) / 1000 - time.time())
    await registry.v1("POST", "instance", serviceName=service, ip="10.20.30.40", port=1)
    for clients, port in ((own_clients, 1), (new_clients, 2)):
        caller = await clients.start_client("python", cache=str(tmp_path / "cache"))
        await caller.subscribe(service)
        # Do not wait, because any later change would repair the list.
        assert [host["port"] for host in await caller.select(service)] == [port]
        await caller.sees_ports(service, port)  # The SDK writes its cache before it calls a listener.
        await caller.close()


async def test_an_instance_stays_while_its_client_reconnects_twice_to_other_replicas(replicas, service):
    three, client_pool = await replicas()
    client = await client_pool.start_client("python")
    await client.register(service, entry(1))
    await three.wait_for_instances_on_all(service, lambda seen: len(seen) == 1)
    (first,) = [one for one in three.all if await one.read_gauge("rollbook_nacos_connections")]
    up = [one for one in three.all if one is not first]

    async def count_connections():
        return sum([await one.read_gauge("rollbook_nacos_connections") for one in up])

    await first.stop(kill=True)
    await until(lambda: client.do("status"), lambda status: status == "UP")
    await client.do("reconnect")

    # The SDK's timer restores the registration between the two reconnections.
    await client.register(service, entry(1, metadata={"restored": "once"}))
    await three.wait_for_instances_on_all(
        service, lambda seen: [i["metadata"] for i in seen] == [{"restored": "once"}]
    )
    await client.do("reconnect")
    await until(count_connections, lambda count: count == 1)
    for one in up:
        assert [(i["metadata"], i["healthy"]) for i in await one.native_instances(service)] == [
            ({"restored": "once"}, True)
        ]

    # The next registration replaces the instance that was kept.
    again = {"restored": "twice"}
    await client.register(service, entry(1, metadata=again))
    await three.wait_for_instances_on_all(service, lambda seen: [i["metadata"] for i in seen] == [again])

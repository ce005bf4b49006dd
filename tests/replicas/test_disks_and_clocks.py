"""Three replicas with little load: old, full and lost disks, and wall clocks that jump."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess

import pytest
from tests.support.programs.debian_packages import NoPackage

from fleet import Fleet, faketime, until
from rollbook import Client, events
from rollbook.model import Entry
from rollbook.protocol import GonePod

HOUR = 3600.0


@pytest.fixture
async def fleet(network, tmp_path):
    network.heal()
    async with Fleet(network, tmp_path / "fleet") as fleet:
        yield fleet
    assert [replica.complaints() for replica in fleet] == [[], [], []]


@pytest.fixture
def clocks(fleet):
    if isinstance(reason := faketime(), NoPackage):
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail(f"under CI a test must not be skipped: {reason}", pytrace=False)
        pytest.skip(str(reason))
    for replica in fleet:
        replica.shift_clock(0)


def an_entry(port, **fields):
    return Entry(**{"service": "orders", "ip": "10.0.0.1", "port": port, **fields})


async def send_heartbeats(replica, key):
    while True:
        await replica.ask("PUT", f"/services/orders/instances/{key}/beat")
        await asyncio.sleep(2)


async def ports(replica):
    return sorted(instance["port"] for instance in await replica.list("orders"))


async def test_a_replica_that_returns_after_an_hour_restores_no_removed_instance(fleet, clocks):
    await fleet.start()

    # In a cluster's first 30 s, other replicas' catalogs do not overrule a disk.
    async def living():
        return {(await replica.cluster())["rank"] for replica in fleet} == {"ready"}

    await until(living)
    old = fleet[2]
    gone = [an_entry(1), an_entry(2, owner="pod-2"), an_entry(3, ip="10.0.0.3", owner="pod-3")]
    async with (
        Client(fleet[0].address) as staying,
        Client(fleet[1].address) as leaving,
        Client(fleet[0].address, kind="operator", epoch=1) as operator,
        Client(fleet[0].address) as watching,
        staying.register(an_entry(8080)),
    ):
        operator.put(*gone[1:])
        leaving.put(gone[0])
        # An HTTP client's lease that the old replica owned is included.
        body = {"ip": "10.0.0.1", "port": 4}
        assert (await old.ask("POST", "/services/orders/instances", body))[0] == 201

        async def all_listed():
            return await ports(old) == [1, 2, 3, 4, 8080]

        await until(all_listed)
        heartbeats = asyncio.create_task(send_heartbeats(old, "10.0.0.1:4:DEFAULT"))
        await old.saved()
        heartbeats.cancel()
        await old.kill()
        await leaving.deregister(gone[0].ref)
        operator.close_pods("pod-2")
        operator.fence_pods(GonePod(uid="pod-3", ips=["10.0.0.3"]))
        key = "10.0.0.1:4:DEFAULT"
        assert (await fleet[0].ask("DELETE", f"/services/orders/instances/{key}"))[0] in {200, 204}
        orders = await watching.subscribe("orders")
        async with asyncio.timeout(10):
            await orders.wait_for(lambda shown: [i.port for i in shown] == [8080])
        back = []
        watching.listen(lambda e: back.extend(e.change.put) if isinstance(e, events.ListChanged) else None)
        for replica in fleet:
            replica.shift_clock(HOUR)
        # The replica first starts alone from its disk, and then meets the others.
        fleet.network.cut(old.name, fleet[0].name, fleet[1].name)
        await old.start()
        await old.ready()
        assert 8080 in await ports(old)
        fleet.network.heal()
        await fleet.equal()
        assert [await ports(replica) for replica in fleet] == [[8080]] * 3
        await old.end()
        await fleet.start(old)
        assert await ports(old) == [8080]
        await fleet.equal()
        assert back == []


async def test_wall_clock_jumps_expire_no_instance(fleet, clocks):
    await fleet.start()
    async with Client(*fleet.sessions) as client, client.register(an_entry(8080)):
        orders = await client.subscribe("orders")
        seen = []
        client.listen(seen.append)
        for shift in (HOUR, -HOUR, 0.0):
            fleet[1].shift_clock(shift)
            await asyncio.sleep(3)
            assert [await ports(replica) for replica in fleet] == [[8080]] * 3
        assert [i.healthy for i in orders.instances] == [True]
        assert seen == []
        await fleet.equal()


async def test_all_instances_return_after_a_restart_with_lost_disks_and_new_addresses(fleet):
    await fleet.start()
    async with Client(fleet[0].address) as client, client.register(an_entry(8080)):
        await fleet.equal()
        # This instance sends no heartbeat, so only the remaining disk can restore it.
        assert (await fleet[1].ask("POST", "/services/orders/instances", {"ip": "10.0.0.1", "port": 1}))[
            0
        ] == 201
        await fleet.equal()
        await fleet[2].saved()
        for replica in fleet:
            await replica.kill()
        for replica in (fleet[0], fleet[1]):
            subprocess.run(["rm", "-r", replica.data], check=True)
        fleet.move()
        await fleet.start()
        await fleet.equal()
        assert [await ports(replica) for replica in fleet] == [[1, 8080]] * 3


@contextlib.contextmanager
def small_disk(path):
    """Mount a disk of 2 MiB on a directory."""
    path.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", path], check=True)
    try:
        yield path / "ballast"
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


async def test_a_replica_with_a_full_disk_continues_and_restarts(network, tmp_path):
    network.heal()
    async with Fleet(network, tmp_path / "fleet") as fleet:
        full = fleet[2]
        with small_disk(full.data) as ballast:
            await fleet.start()
            with contextlib.suppress(OSError):
                ballast.write_bytes(bytes(4 << 20))
            async with Client(full.address) as client:
                async with client.register(*(an_entry(port) for port in range(1, 1001))):
                    await fleet.equal()
                    assert await ports(fleet[0]) == list(range(1, 1001))
                # Removals are written before they are acknowledged, so this makes it write.
                async with asyncio.timeout(60):
                    while await ports(fleet[0]):
                        await asyncio.sleep(0.05)
                async with client.register(an_entry(8080)):
                    await full.kill()
                    await fleet.start(full)
                    # A replica killed right after its response may not have replicated the change. Then the
                    # client repeats it.
                    async with asyncio.timeout(60):
                        while [await ports(replica) for replica in fleet] != [[8080]] * 3:
                            await asyncio.sleep(0.05)
                    ballast.unlink()
                    await fleet.equal()

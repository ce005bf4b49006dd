"""Three lightly loaded replicas cope with stale, full, and lost disks, and with wall clock jumps."""

import asyncio
import contextlib
import os
import subprocess

import pytest
from tests.support.programs.debian_packages import NoPackage
from tests.support.timeouts import TIMEOUT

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
    assert [replica.logged_errors() for replica in fleet] == [[], [], []]


@pytest.fixture
def clocks(fleet):
    if isinstance(reason := faketime(), NoPackage):
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail(f"tests must not be skipped in CI: {reason}", pytrace=False)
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


async def test_replica_with_an_hour_old_snapshot_does_not_resurrect_instances(fleet, clocks):
    await fleet.start()

    # During a cluster's first 30 seconds, the peers' catalogs do not take precedence over a snapshot.
    async def all_ready():
        return {(await replica.cluster())["rank"] for replica in fleet} == {"ready"}

    await until(all_ready)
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
        # Also cover an HTTP lease owned by the replica that is about to be killed.
        body = {"ip": "10.0.0.1", "port": 4}
        assert (await old.ask("POST", "/services/orders/instances", body))[0] == 201

        async def all_listed():
            return await ports(old) == [1, 2, 3, 4, 8080]

        await until(all_listed)
        heartbeats = asyncio.create_task(send_heartbeats(old, "10.0.0.1:4:DEFAULT"))
        await old.wait_for_snapshot()
        heartbeats.cancel()
        await old.kill()
        await leaving.deregister(gone[0].ref)
        operator.close_pods("pod-2")
        operator.fence_pods(GonePod(uid="pod-3", ips=["10.0.0.3"]))
        key = "10.0.0.1:4:DEFAULT"
        assert (await fleet[0].ask("DELETE", f"/services/orders/instances/{key}"))[0] in {200, 204}
        orders = await watching.subscribe("orders")
        async with asyncio.timeout(TIMEOUT):
            await orders.wait_for(lambda shown: [i.port for i in shown] == [8080])
        resurrected = []
        watching.listen(
            lambda e: resurrected.extend(e.change.put) if isinstance(e, events.ListChanged) else None
        )
        for replica in fleet:
            replica.shift_clock(HOUR)
        # The replica starts from its snapshot while partitioned, and rejoins its peers afterward.
        fleet.network.cut(old.name, fleet[0].name, fleet[1].name)
        await old.start()
        await old.ready()
        assert 8080 in await ports(old)
        fleet.network.heal()
        await fleet.wait_converged()
        assert [await ports(replica) for replica in fleet] == [[8080]] * 3
        await old.end()
        await fleet.start(old)
        assert await ports(old) == [8080]
        await fleet.wait_converged()
        assert resurrected == []


async def test_wall_clock_jumps_do_not_expire_instances(fleet, clocks):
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
        await fleet.wait_converged()


async def test_all_instances_return_after_a_restart_with_lost_disks_and_new_addresses(fleet):
    await fleet.start()
    async with Client(fleet[0].address) as client, client.register(an_entry(8080)):
        await fleet.wait_converged()
        # This instance sends no heartbeat, so only the remaining disk can restore it.
        assert (await fleet[1].ask("POST", "/services/orders/instances", {"ip": "10.0.0.1", "port": 1}))[
            0
        ] == 201
        await fleet.wait_converged()
        await fleet[2].wait_for_snapshot()
        for replica in fleet:
            await replica.kill()
        for replica in (fleet[0], fleet[1]):
            subprocess.run(["rm", "-r", replica.data], check=True)
        fleet.move()
        await fleet.start()
        await fleet.wait_converged()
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


async def test_replica_with_a_full_disk_keeps_serving_and_can_restart(network, tmp_path):
    network.heal()
    async with Fleet(network, tmp_path / "fleet") as fleet:
        full = fleet[2]
        with small_disk(full.data) as ballast:
            await fleet.start()
            with contextlib.suppress(OSError):
                ballast.write_bytes(bytes(4 << 20))
            async with Client(full.address) as client:
                async with client.register(*(an_entry(port) for port in range(1, 1001))):
                    await fleet.wait_converged()
                    assert await ports(fleet[0]) == list(range(1, 1001))
                # Removals are persisted before they are acknowledged, so deregistering forces a disk write.
                async with asyncio.timeout(TIMEOUT):
                    while await ports(fleet[0]):
                        await asyncio.sleep(0.05)
                async with client.register(an_entry(8080)):
                    await full.kill()
                    await fleet.start(full)
                    # The replica may have been killed before it replicated the registration, in which case
                    # the client registers again.
                    async with asyncio.timeout(TIMEOUT):
                        while [await ports(replica) for replica in fleet] != [[8080]] * 3:
                            await asyncio.sleep(0.05)
                    ballast.unlink()
                    await fleet.wait_converged()

"""Clients see no errors while three replicas under load crash, stall, and are partitioned.

All tests share one fleet and its load. The publishers never stop, so a subscriber that sees an instance
removed or unhealthy has found a bug (see :mod:`fleet.load`).
"""

import asyncio
import os
import random
import time

import pytest
import pytest_asyncio

from fleet import Fleet
from fleet.chance import Faults
from fleet.fleet import until
from fleet.load import Load
from fleet.official import OfficialClient, build_available_clients
from fleet.sidecar import Sidecar
from rollbook import Client
from rollbook.model import Entry
from rollbook_registry.api.nacos.grpc.stream_table import PYTHON_REGISTRATION_WAIT

pytestmark = pytest.mark.asyncio(loop_scope="module")

ORPHAN_TIMEOUT = 60.0
"""Seconds until the leases of an unreachable replica are hidden (``--orphan-ttl``)."""

FAULT_SECONDS = float(os.environ.get("ROLLBOOK_REPLICAS_SECONDS", "40"))
"""How long to inject random faults (``make test-faults``)."""

PULSE_INTERVAL = 0.5
"""Seconds between updates. A measured gap can overstate an outage by up to this much."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_load(network, tmp_path_factory):
    async with Fleet(network, tmp_path_factory.mktemp("fleet")) as fleet:
        await fleet.start()
        official = [
            OfficialClient(kind, fleet, tmp_path_factory.mktemp("official"))
            for kind in build_available_clients()
        ]
        async with Load(fleet, official) as load:
            yield load
        assert [replica.logged_errors() for replica in fleet] == [[], [], []]


@pytest_asyncio.fixture(loop_scope="module")
async def load(shared_load):
    """The load, recovered from the previous test's faults."""
    fleet = shared_load.fleet
    fleet.network.heal()
    for replica in fleet:
        if replica.running:
            replica.resume_process()
        else:
            await replica.start()
    await asyncio.gather(*(replica.ready() for replica in fleet))
    await fleet.wait_converged()
    await shared_load.reset()
    return shared_load


async def test_subscribers_of_a_killed_replica_fail_over_within_3_seconds(load):
    survivor, victim, _ = load.fleet
    async with load.pulse(survivor, PULSE_INTERVAL) as pulse:
        await victim.kill()
        await asyncio.sleep(5)
        assert max(pulse.gaps()) <= 3 + PULSE_INTERVAL
    # After this wait, any lease that no other replica has taken over is hidden.
    await asyncio.sleep(ORPHAN_TIMEOUT)
    await load.wait_all_healthy()
    await load.fleet.start(victim)
    await load.fleet.wait_converged()
    assert load.unexplained_anomalies() == []


async def test_rolling_restart_causes_no_failed_lookups_or_removals(load, tmp_path):
    async with Sidecar(load.fleet, tmp_path, wanted=load.instances_per_service) as sidecar:
        for replica in load.fleet:
            await replica.end()
            await load.fleet.start(replica)
        await load.fleet.wait_converged()
        assert sidecar.lookups > 100
        assert sidecar.failures == []
    assert load.unexplained_anomalies() == []


async def test_clients_of_an_unreachable_replica_fail_over_within_8_seconds(load):
    survivor, _, silent = load.fleet
    other_hosts = [name for name in load.fleet.network.hosts if name != silent.name]
    async with load.pulse(survivor, PULSE_INTERVAL) as pulse:
        load.fleet.network.cut(silent.name, *other_hosts)
        await asyncio.sleep(10)
        assert max(pulse.gaps()) <= 8 + PULSE_INTERVAL
    # Neither side of the partition may remove instances, even after the orphan timeout.
    await asyncio.sleep(ORPHAN_TIMEOUT)
    assert await load.instance_counts(silent) == load.expected_counts
    load.fleet.network.heal()
    # Allow for two rounds of digest comparison (--digest-interval).
    assert await load.fleet.wait_converged() < 10
    await load.wait_all_healthy()
    assert load.unexplained_anomalies() == []


@pytest.mark.parametrize("seconds", [7.5, 11.0], ids=["before-the-redirect", "after-the-redirect"])
async def test_python_client_keeps_its_instances_if_its_replica_is_briefly_unreachable(load, seconds):
    """The Python SDK fails over within seconds, but restores its registrations only every 30 seconds."""
    fleet = load.fleet

    async def find_registrations():
        _, found = await fleet[0].ask("GET", "/services/orders-0/instances/10.4.0.1:8000:DEFAULT/explain")
        return [entry["replica"] for entry in found["explanation"]["entries"]]

    async def has_one_registration():
        return len(await find_registrations()) == 1

    await until(has_one_registration)
    (ordinal,) = await find_registrations()
    silent = fleet[ordinal]
    fleet.network.cut(silent.name, *(name for name in fleet.network.hosts if name != silent.name))
    await asyncio.sleep(seconds)
    fleet.network.heal()
    # If the client stayed on its replica, it does not register again, so there is no event to wait for.
    await asyncio.sleep(PYTHON_REGISTRATION_WAIT)
    await fleet.wait_converged()
    await load.wait_all_healthy()
    assert load.unexplained_anomalies() == []


async def test_registrations_on_both_sides_are_merged_when_a_partition_heals(load):
    fleet = load.fleet
    one, other, alone = fleet
    fleet.network.cut(alone.name, one.name, other.name)
    async with Client(alone.address) as here, Client(one.address) as there:
        entries = [Entry(service="both", ip="10.4.0.1", port=port) for port in (1, 2)]
        async with here.register(entries[0]), there.register(entries[1]):
            # Wait until the isolated replica redirects its clients. This client has no other address to try.
            await asyncio.sleep(15)
            assert [len(await replica.list("both")) for replica in fleet] == [1, 1, 1]
            fleet.network.heal()
            assert await fleet.wait_converged() < 10
            assert [len(await replica.list("both")) for replica in fleet] == [2, 2, 2]
    await load.wait_all_healthy()
    assert load.unexplained_anomalies() == []


@pytest.mark.parametrize("back", [False, True], ids=["one-way", "both-ways"])
async def test_third_replica_relays_heartbeats_around_a_cut_link(load, back):
    fleet = load.fleet
    fleet.network.cut(fleet[0].name, fleet[1].name, back=back)
    async with load.pulse(fleet[0], PULSE_INTERVAL) as pulse:
        await asyncio.sleep(10)
        # This includes the subscribers of replica 1, which receives nothing directly from replica 0.
        assert max(pulse.gaps()) <= 1 + PULSE_INTERVAL
    fleet.network.heal()
    await fleet.wait_converged()
    await load.wait_all_healthy()
    assert load.unexplained_anomalies() == []


async def test_stalled_replica_does_not_remove_instances(load):
    stalled = load.fleet[1]
    stalled.stop()
    # Keep the replica suspended for longer than the removal timeout.
    await asyncio.sleep(35)
    stalled.resume_process()
    assert await load.fleet.wait_converged() < 10
    await load.wait_all_healthy()
    assert load.unexplained_anomalies() == []


async def test_all_instances_return_after_all_replicas_restart_with_new_addresses(load):
    fleet = load.fleet
    await asyncio.gather(*(replica.wait_for_snapshot() for replica in fleet))
    for replica in fleet:
        await replica.kill()
    fleet.move()
    await fleet.start()
    await load.wait_all_healthy()
    await fleet.wait_converged()
    assert load.unexplained_anomalies() == []


async def test_packet_loss_does_not_remove_instances(load):
    fleet = load.fleet
    for replica in fleet:
        fleet.network.lose(0.1, replica.name, *(name for name in fleet.network.hosts if name != replica.name))
    await asyncio.sleep(20)
    fleet.network.heal()
    await fleet.wait_converged()
    await load.wait_all_healthy()
    assert load.unexplained_anomalies() == []


@pytest.mark.chance
@pytest.mark.timeout(FAULT_SECONDS + 300)
async def test_random_faults_of_one_replica_at_a_time_are_invisible_to_clients(load):
    seed = int(os.environ.get("ROLLBOOK_REPLICAS_SEED", "0")) or random.SystemRandom().randrange(1, 10**6)
    print(f"ROLLBOOK_REPLICAS_SEED={seed}")
    faults = Faults(load.fleet, random.Random(seed))
    end = time.monotonic() + FAULT_SECONDS
    while time.monotonic() < end:
        what = await faults.inject_random_fault()
        await asyncio.gather(*(replica.ready() for replica in load.fleet))
        await load.fleet.wait_converged()
        await load.wait_all_healthy()
        assert load.unexplained_anomalies() == [], f"seed {seed}: {what}"


@pytest.mark.chance
async def test_all_instances_return_after_random_faults_of_several_replicas(load):
    seed = int(os.environ.get("ROLLBOOK_REPLICAS_SEED", "0")) or random.SystemRandom().randrange(1, 10**6)
    print(f"ROLLBOOK_REPLICAS_SEED={seed}")
    rng = random.Random(seed)
    for replica in load.fleet:
        if rng.random() < 0.7:
            await replica.kill()
    load.fleet.network.cut("rollbook-0", "rollbook-1", back=rng.random() < 0.5)
    load.fleet.network.lose(0.2, "rollbook-1", "rollbook-2")
    down = [replica for replica in load.fleet if not replica.running]
    for replica in rng.sample(down, len(down)):
        await asyncio.sleep(rng.random() * 4)
        await replica.start()
    await asyncio.sleep(rng.random() * 10)
    load.fleet.network.heal()
    await asyncio.gather(*(replica.ready() for replica in load.fleet))
    await load.wait_all_healthy()
    await load.fleet.wait_converged()

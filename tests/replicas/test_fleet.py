"""Tests for the fault injection harness itself."""

from fleet import Fleet
from fleet.fleet import until
from fleet.load import StallTracker
from rollbook import Client
from rollbook.model import Entry

ORDERS = Entry(service="orders", ip="10.0.0.7", port=8080)


async def test_replicas_find_each_other_after_address_changes(network, tmp_path):
    async with Fleet(network, tmp_path) as fleet:
        await fleet.start()
        async with Client(*fleet.sessions) as client, client.register(ORDERS):
            await fleet.wait_converged()
            assert [len(await replica.list("orders")) for replica in fleet] == [1, 1, 1]
            for replica in fleet:
                await replica.kill()
            fleet.move()
            await fleet.start()

            # If the replicas were killed before saving the instance, the client has to register it again.
            async def listed():
                return [len(await replica.list("orders")) for replica in fleet] == [1, 1, 1]

            await until(listed)
        assert [replica.logged_errors() for replica in fleet] == [[], [], []]


def test_only_long_recent_stalls_excuse_missed_heartbeats():
    stalls = StallTracker(100.0)
    for now in (100.1, 103.1, 103.2, 105.2):
        stalls.tick(now)
    # The first stall lasts 3 seconds, which is tolerated. The second brings the total to 5, which is not.
    assert not stalls.explains_missed_heartbeats(103.15)
    assert stalls.explains_missed_heartbeats(105.3)
    # By now, the first stall is too old to be included.
    assert not stalls.explains_missed_heartbeats(134.0)
    # A subscriber may receive an event before this process has read the clock again.
    stalls.tick(150.0)
    assert stalls.explains_missed_heartbeats(149.9)

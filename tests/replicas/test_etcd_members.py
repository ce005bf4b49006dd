"""etcd members that are started as in the chart form a single cluster and survive the loss of a disk."""

import asyncio
import itertools
import shutil
import ssl

import aiohttp
import pytest
from tests.support.storage.chart_etcd import Members, write_with_retries

from rollbook_registry.storage.core.interface import KeyChange


@pytest.fixture
async def members(tmp_path):
    async with Members(tmp_path) as members:
        yield members


async def test_members_form_a_cluster_and_recover_from_a_lost_disk(members):
    assert all('"begins"' in output for output in await members.start(0, 1, 2))
    await members.ready(0, 1, 2)
    async with members.store() as (store, _):
        await write_with_retries(store, KeyChange("before", b"1"))
        await members.kill(1)
        shutil.rmtree(members.data(1))
        await write_with_retries(store, KeyChange("meanwhile", b"1"))
        (output,) = await members.start(1)
        assert '"replaced"' in output
        assert '"enters"' in output
        await members.ready(1)
        # The replacement member has caught up, so it can form a quorum with just one other member.
        await members.kill(2)
        await write_with_retries(store, KeyChange("after", b"1"))
    async with members.store() as (_, found):
        assert found == {"before": b"1", "meanwhile": b"1", "after": b"1"}
    # A member that restarts with its data intact is not replaced.
    await members.kill(1)
    (output,) = await members.start(1)
    assert '"has_data"' in output
    await members.ready(1)


async def test_conditional_writes_succeed_during_a_rolling_restart(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    restarted = asyncio.Event()

    async def count(store, key):
        value = None
        for number in itertools.count():
            previous, value = value, b"%d" % number
            await store.write_batch([KeyChange(key, value)], expect={key: previous})
            if restarted.is_set():
                break
        return key, value

    async with members.store() as (store, found), asyncio.TaskGroup() as tasks:
        counters = [tasks.create_task(count(store, f"counter-{number}")) for number in range(4)]
        for ordinal in (2, 1, 0) * 2:
            members.processes[ordinal].terminate()
            await members.processes[ordinal].wait()
            await members.start(ordinal)
            await members.ready(ordinal)
        restarted.set()
        assert dict(await asyncio.gather(*counters)) == found


async def test_a_late_member_joins_the_existing_cluster(members):
    await members.start(0, 1)
    await members.ready(0, 1)
    (output,) = await members.start(2)
    assert '"replaced"' not in output
    await members.ready(2)


async def test_scaling_from_three_to_five_members_keeps_all_data(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    async with members.store() as (store, _):
        await write_with_retries(store, KeyChange("before", b"1"))
    members.count = 5
    # Like a StatefulSet, add the new pods and then restart the existing pods in reverse ordinal order.
    await members.start(3, 4)
    await members.ready(3, 4)
    for ordinal in (2, 1, 0):
        await members.kill(ordinal)
        await members.start(ordinal)
        await members.ready(ordinal)
    async with members.store() as (store, found):
        assert found == {"before": b"1"}
        # A five-member cluster tolerates two failures.
        await members.kill(0)
        await members.kill(1)
        await write_with_retries(store, KeyChange("after", b"1"))


async def test_a_member_joins_only_after_the_previous_one_has_started(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    members.count = 5
    await members.prepare(3)
    following = asyncio.create_task(members.prepare(4))
    # Adding another member now could invalidate the configuration prepared for member 3.
    done, _ = await asyncio.wait([following], timeout=5)
    assert not done
    await members.run(3)
    await members.ready(3)
    assert "to start first" in await following
    await members.run(4)
    await members.ready(4)


async def test_member_with_a_lost_disk_waits_instead_of_starting_a_second_cluster(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    await members.kill(0)
    await members.kill(1)
    shutil.rmtree(members.data(0))
    # The surviving member has no quorum, but bootstrapping a new cluster would cause a split brain.
    preparing = asyncio.create_task(members.prepare(0))
    done, _ = await asyncio.wait([preparing], timeout=8)
    assert not done
    await members.start(1)
    assert '"replaced"' in await preparing


async def test_connection_without_a_client_certificate_is_rejected(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    async with aiohttp.ClientSession() as http:
        context = ssl.create_default_context(cafile=str(members.directory / "conf-0/ca.crt"))
        for port in ("client", "peer"):
            with pytest.raises(aiohttp.ClientError):
                await http.get(f"https://127.0.1.0:{members.ports[port]}/members", ssl=context)

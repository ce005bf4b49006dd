"""Members of etcd as the chart starts them: they form one cluster, and a lost disk loses no data."""

from __future__ import annotations

import asyncio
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


async def test_members_that_start_together_form_a_cluster_and_a_lost_disk_is_replaced(members):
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
        # Its data is complete: with one other member it forms a majority.
        await members.kill(2)
        await write_with_retries(store, KeyChange("after", b"1"))
    async with members.store() as (_, found):
        assert found == {"before": b"1", "meanwhile": b"1", "after": b"1"}
    # A restart with its data keeps the member.
    await members.kill(1)
    (output,) = await members.start(1)
    assert '"has_data"' in output
    await members.ready(1)


async def test_a_late_member_joins_the_existing_cluster(members):
    await members.start(0, 1)
    await members.ready(0, 1)
    (output,) = await members.start(2)
    assert '"replaced"' not in output
    await members.ready(2)


async def test_three_members_become_five_and_keep_all_data(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    async with members.store() as (store, _):
        await write_with_retries(store, KeyChange("before", b"1"))
    members.count = 5
    # A StatefulSet replaces its pods in this order when the number in their template grows: the last first.
    await members.start(3, 4)
    await members.ready(3, 4)
    for ordinal in (2, 1, 0):
        await members.kill(ordinal)
        await members.start(ordinal)
        await members.ready(ordinal)
    async with members.store() as (store, found):
        assert found == {"before": b"1"}
        # Two of five may fail.
        await members.kill(0)
        await members.kill(1)
        await write_with_retries(store, KeyChange("after", b"1"))


async def test_a_member_joins_only_after_the_previous_one_has_started(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    members.count = 5
    await members.prepare(3)
    following = asyncio.create_task(members.prepare(4))
    # Until then the other member's preparation could become invalid.
    done, _ = await asyncio.wait([following], timeout=5)
    assert not done
    await members.run(3)
    await members.ready(3)
    assert "to start first" in await following
    await members.run(4)
    await members.ready(4)


async def test_no_member_starts_a_second_cluster_while_others_may_have_one(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    await members.kill(0)
    await members.kill(1)
    shutil.rmtree(members.data(0))
    # The existing member runs without a majority. A new cluster would split it.
    preparing = asyncio.create_task(members.prepare(0))
    done, _ = await asyncio.wait([preparing], timeout=8)
    assert not done
    await members.start(1)
    assert '"replaced"' in await preparing


async def test_a_member_without_the_secret_is_refused(members):
    await members.start(0, 1, 2)
    await members.ready(0, 1, 2)
    async with aiohttp.ClientSession() as http:
        context = ssl.create_default_context(cafile=str(members.directory / "conf-0/ca.crt"))
        for port in ("client", "peer"):
            with pytest.raises(aiohttp.ClientError):
                await http.get(f"https://127.0.1.0:{members.ports[port]}/members", ssl=context)

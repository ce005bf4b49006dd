"""The memory of a real etcd member that is started the way the chart starts it."""

import asyncio
import contextlib
import os

import pytest
from tests.support.storage.chart_etcd import Members, write_with_retries

from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.etcd.space_monitor import SpacePolicy

MIB = 1024 * 1024


@contextlib.asynccontextmanager
async def sample_memory(members):
    """Yield a list that collects the first member's memory usage."""
    samples = []

    async def sample():
        while True:
            samples.append(members.measure_memory(0))
            await asyncio.sleep(0.01)

    task = asyncio.create_task(sample())
    try:
        yield samples
        samples.append(members.measure_memory(0))
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.thorough
@pytest.mark.timeout(900)
async def test_rewriting_a_large_record_fits_the_smallest_memory_limit_even_after_a_restart(
    tmp_path, record_property
):
    limit = 480 * MIB
    async with Members(tmp_path, 1, environment={"GOMEMLIMIT": str(limit * 3 // 4)}) as members:
        await members.start(0)
        await members.ready(0)
        async with members.store(space_policy=SpacePolicy(maintains=True)) as (store, _):
            async with sample_memory(members) as samples:
                for _ in range(320):
                    await write_with_retries(store, KeyChange("large", os.urandom(MIB)))
            record_property("peak", max(samples) // MIB)
            assert max(samples) < limit
            assert store.etcd_space.in_use < 280 * MIB
        await members.kill(0)
        await members.start(0)
        async with sample_memory(members) as samples:
            await members.ready(0)
        record_property("peak after restart", max(samples) // MIB)
        assert max(samples) < limit


async def test_scans_and_defragmentation_stay_within_the_charts_allowance(tmp_path, record_property):
    settings = {"snapshot-count": 5, "snapshot-catchup-entries": 5}
    async with Members(tmp_path, 1, settings=settings, environment={"GOMEMLIMIT": "48MiB"}) as members:
        await members.start(0)
        await members.ready(0)
        async with members.store(space_policy=SpacePolicy(maintains=False)) as (store, _):
            for number in range(96):
                await write_with_retries(store, KeyChange(f"k{number}", os.urandom(MIB)))
            revision = store.synced_store_revision
            async with sample_memory(members) as samples:
                scans = [store._watcher._confirm_unchanged(revision) for _ in range(3)]
                assert await asyncio.gather(*scans) == [True] * 3
            record_property("peak of scans", max(samples) // MIB)
            assert max(samples) < 192 * MIB
            async with sample_memory(members) as samples:
                await store._space_monitor._maintenance.defragment_member(members.urls[0])
            record_property("peak of defragmentation", max(samples) // MIB)
            assert max(samples) < (96 * 2.7 + 64) * MIB

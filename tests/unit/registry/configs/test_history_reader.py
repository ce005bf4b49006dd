"""Restoring old versions in steps, and the queue that limits how many requests do so at once."""

import asyncio

import pytest
from tests.support.configs.config_center import ALICE, KEY, open_config_center

from rollbook.errors import Problem
from rollbook_common.program import pacing
from rollbook_registry.configs import history_reader
from rollbook_registry.configs.core.records import FORMAL, HistoryKey
from rollbook_registry.configs.parse_and_diff_queue import (
    MAX_PENDING_REQUESTS,
    MAX_RUNNING_REQUESTS,
    RequestQueue,
)


@pytest.fixture
async def center(tmp_path, monkeypatch):
    """A configuration with nine versions, of which the fifth is a deletion. Every entry takes one step."""
    monkeypatch.setattr(history_reader, "MAX_UNQUEUED_BYTES", 1)
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0)
    async with open_config_center(tmp_path) as center:
        for number in range(1, 10):
            if number == 5:
                await center.writer.delete(KEY, author=ALICE)
            else:
                await center.writer.publish(KEY, b"a: %d\n" % number, author=ALICE)
        yield center


async def test_every_version_matches_the_catalog(center):
    reader = history_reader.HistoryReader(center.catalog)
    for number in range(11):
        key = HistoryKey(KEY, FORMAL, number)
        assert await reader.restore_version(key) == center.catalog.restore_version(key)


async def test_other_tasks_run_and_write_during_a_replay(center):
    reader = history_reader.HistoryReader(center.catalog)
    restoring = asyncio.create_task(reader.restore_version(HistoryKey(KEY, FORMAL, 1)))
    await asyncio.sleep(0)
    assert not restoring.done()
    await center.writer.publish(KEY, b"something else", author=ALICE)
    assert (await restoring).content == b"a: 1\n"


async def test_a_full_queue_names_its_limit_and_recovers():
    queue, released, running = RequestQueue("diffs"), asyncio.Event(), []

    async def work():
        async with queue.take_turn():
            running.append(asyncio.current_task())
            await released.wait()

    tasks = [asyncio.create_task(work()) for _ in range(MAX_PENDING_REQUESTS)]
    await asyncio.sleep(0)
    assert len(running) == MAX_RUNNING_REQUESTS
    with pytest.raises(Problem, match=rf"too many diffs .* \(the limit is {MAX_PENDING_REQUESTS}\)"):
        await work()
    tasks.pop().cancel()
    released.set()
    await asyncio.gather(*tasks)
    await work()
    assert len(running) == MAX_PENDING_REQUESTS

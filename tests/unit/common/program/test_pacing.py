"""Long loops give the same results when they are split into steps, and let other tasks run."""

import asyncio
import re
import types
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook_common.program import pacing, pausable_computations

ROOT = Path(__file__).parents[4]


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 5), st.integers()), min_size=15))
def test_sorting_in_steps_is_stable(items):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pausable_computations, "ITEMS_PER_STEP", 1)
        found = pausable_computations.finish_steps(
            pausable_computations.sort_in_steps(items, lambda item: item[0])
        )
    assert found == sorted(items, key=lambda item: item[0])


async def test_other_tasks_can_change_the_collection_during_a_selection(monkeypatch):
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.0)
    numbers = dict.fromkeys(range(6))
    asyncio.get_running_loop().call_soon(numbers.clear)
    assert await pacing.select_paced(numbers, lambda n: n % 2, sort_key=lambda n: -n) == [5, 3, 1]
    assert not numbers


async def test_tasks_that_share_a_pacer_share_its_time_slice(monkeypatch):
    done = []
    monkeypatch.setattr(pacing, "time", types.SimpleNamespace(perf_counter=lambda: len(done)))
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 10)  # each item advances the clock by one
    pacer, items = pacing.Pacer(), iter(range(100))

    async def work():
        for item in items:
            done.append(item)
            await pacer.pause_if_due()

    workers = [asyncio.create_task(work()) for _ in range(4)]
    while not all(worker.done() for worker in workers):
        before = len(done)
        await asyncio.sleep(0)
        assert len(done) - before < 10 + len(workers)
    assert done == list(range(100))


def find_source_files(pattern):
    """Search all packages except the SDK, which cannot import the common code."""
    files = ROOT.glob("*/rollbook_*/**/*.py")
    return {path.name for path in files if re.search(pattern, path.read_text())}


def test_only_the_pacing_module_yields_to_the_event_loop_by_hand():
    assert find_source_files(r"sleep\(0(\.0)?\)") == {"pacing.py"}


def test_step_sizes_are_defined_in_one_module():
    found = find_source_files(r"(?m)^\w+_PER_(STEP|ITERATION)\b")
    # The other two constants are a budget that clients share, and a fraction of etcd's history.
    assert found == {"pausable_computations.py", "pattern_cpu_budget.py", "space_monitor.py"}

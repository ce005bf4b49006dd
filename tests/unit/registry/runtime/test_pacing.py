"""Long loops give the same results when they are split into steps, and let other tasks run."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook_registry.runtime import pacing, pausable_computations


@given(st.lists(st.tuples(st.integers(0, 5), st.integers())))
def test_sorting_in_steps_is_stable(items):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pausable_computations, "SORTED_PER_STEP", 3)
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

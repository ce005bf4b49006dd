"""No request may stall a registry at its default limits for over 100 ms, or add over 64 MiB to its memory.

Run with ``-s`` to see the cost of every case. A case fails only if its stall exceeds four times the budget,
because a single measurement of CPU time can vary that much.
"""

import sys

import pytest
from tests.support.registry.expensive_requests import CASES
from tests.support.registry.request_costs import filled_registry, measure_with_peak_rss

LOOPS = ("uvloop",)


@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
@pytest.mark.timeout(1800)
async def test_every_request_stays_within_the_budget_in_a_full_registry(start):
    async with filled_registry(start, scale=1) as filled:
        violations = [await case.find_violation(filled, measure_with_peak_rss, margin=4) for case in CASES]
    assert list(filter(None, violations)) == []

"""Checks the invariants in ``simulation/observer.py`` for thousands of seeds, which takes minutes.

``ROLLBOOK_SEEDS`` sets the number of seeds (default: 2,000), and ``ROLLBOOK_FIRST_SEED`` sets the first seed
(default: 1).
"""

import os

import pytest

from simulation import simulate
from simulation.mutations import MUTATIONS
from simulation.plans import PLANS
from simulation.run import simulate_seeds

SEEDS = int(os.environ.get("ROLLBOOK_SEEDS", "2000"))
FIRST = int(os.environ.get("ROLLBOOK_FIRST_SEED", "1"))

CAUGHT_WITHIN = 1500
"""Each mutation must violate an invariant within this many seeds."""


@pytest.mark.timeout(3000)
def test_no_seed_breaks_an_invariant():
    results = list(simulate_seeds(range(FIRST, FIRST + SEEDS)))
    broken = [str(r) for r in results if r.broken]
    assert not broken, f"{len(broken)} of {SEEDS} seeds:\n" + "\n".join(broken)
    assert {r.plan for r in results} == set(PLANS), "every plan was drawn"
    happened = {turn for r in results for turn, number in r.counts.items() if number}
    # The seeds must have covered these events.
    assert happened >= {
        "adopted",
        "beat_unknown",
        "disk_overruled",
        "hidden",
        "hiding_held_back",
        "orphaned",
        "peer_left",
        "peer_rebooted",
        "pull_given_up",
        "pull_retried",
        "pulled_all",
        "pulled_changes",
    }


@pytest.mark.timeout(3000)
@pytest.mark.parametrize("name", MUTATIONS)
def test_the_simulation_detects_a_broken_rule(name):
    for seed in range(1, CAUGHT_WITHIN + 1):
        if simulate(seed, make=MUTATIONS[name]).broken:
            return
    pytest.fail(f"{name} breaks no invariant in any of {CAUGHT_WITHIN} seeds")

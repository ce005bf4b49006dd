"""A small sample of replication simulation seeds. ``tests/simulation`` runs thousands."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from simulation import simulate
from simulation.mutations import MUTATIONS
from simulation.run import simulate_seeds

pytestmark = pytest.mark.slow


@pytest.mark.thorough
def test_invariants_hold_for_sixty_seeds():
    broken = [str(r) for r in simulate_seeds(range(1, 61)) if r.broken]
    assert not broken, "\n".join(broken)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "plan",
    [
        pytest.param("rolling", marks=pytest.mark.thorough),
        "chaos",
        pytest.param("disorder", marks=pytest.mark.thorough),
    ],
)
def test_simulation_is_deterministic_for_a_seed(plan):
    first, again = simulate(7, plan=plan), simulate(7, plan=plan)
    assert first == again
    assert first.fingerprint != simulate(8, plan=plan).fingerprint


@pytest.mark.thorough
def test_simulation_is_deterministic_across_processes():
    """The result must not depend on set iteration order, which varies with PYTHONHASHSEED."""
    program = "from simulation import simulate; print(*(simulate(s).fingerprint for s in range(1, 9)))"
    root = Path(__file__).parents[4]
    path = os.pathsep.join(str(root / p) for p in ("sdk", "common", "registry", "tests/simulation"))
    seen = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(seen) == 1


@pytest.mark.parametrize(
    ("name", "seeds"),
    [
        ("without_telling_marks", 10),
        ("hiding_at_once", 10),
        pytest.param("hiding_in_a_minority", 40, marks=pytest.mark.thorough),
        ("without_forwarding", 10),
        ("losing_content", 10),
    ],
)
def test_simulation_detects_injected_protocol_bugs(name, seeds):
    assert any(simulate(seed, make=MUTATIONS[name]).broken for seed in range(1, seeds + 1))

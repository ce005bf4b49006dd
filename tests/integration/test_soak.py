"""Small, short runs of the soak test, ``benchmarks/soak``."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from benchmarks.harness.chart import find_helm
from benchmarks.harness.process import Skipped
from tests.support.timeouts import LONG_TIMEOUT

ROOT = Path(__file__).parents[2]


def run_soak(directory, *flags):
    """Return the exit status and the saved result."""
    out = directory / "soak.json"
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.soak", *flags, "--out", str(out)],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        capture_output=True,
        text=True,
        timeout=LONG_TIMEOUT,
        check=False,
    )
    assert out.exists(), done.stderr
    return done.returncode, json.loads(out.read_text())


def test_a_short_soak_passes_its_checks(tmp_path):
    _, found = run_soak(tmp_path, "--seconds", "20", "--scale", "0.1", "--seed", "5")
    # Latency and memory limits need a quiet machine and ten minutes.
    measured = {"p99 of pushes under 20 ms", "flat memory"}
    assert measured < set(found["promises"])
    assert {p: kept for p, kept in found["promises"].items() if p not in measured and not kept} == {}, found
    figures = {row["name"]: row["ours"]["median"] for row in found["rows"]}
    assert figures["changes"] > 0
    assert figures["pushes"] > 0


def test_a_small_churn_run_completes_and_reports_that_memory_is_still_growing(tmp_path):
    try:
        find_helm()
    except Skipped as reason:
        pytest.skip(str(reason))
    status, found = run_soak(tmp_path, "--churn", "--scale", "0.02")
    failed = {promise for promise, kept in found["promises"].items() if not kept}
    # This run uses too few names to fill the caches, so it must detect their growth.
    assert {each for each in failed if not each.endswith(("levels off", "leaks no memory"))} == set(), found
    assert {"the sidecar's memory levels off", "the registry leaks no memory"} <= failed
    assert status == 1

"""Small runs of the capacity benchmark, which fails unless it reaches every limit."""

import importlib

import pytest
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Skipped


@pytest.mark.parametrize(
    "part",
    [
        "sqlite",
        pytest.param("etcd", marks=pytest.mark.thorough),
        pytest.param("sidecar", marks=pytest.mark.thorough),
    ],
)
async def test_a_small_run_reaches_every_limit_and_measures_every_row(part):
    try:
        result = await importlib.import_module(f"benchmarks.capacity.capacity_{part}").run(
            Options(scale=0.005)
        )
    except Skipped as reason:
        pytest.skip(str(reason))
    assert any("restarted" in row.name for row in result.rows)
    assert [row.name for row in result.rows if row.ours.median <= 0] == []

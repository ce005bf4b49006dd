"""Tests for the capacity table and for the recorded results behind it."""

import json
import shutil

import pytest
from benchmarks import page


def test_a_part_without_results_is_named_below_the_table(tmp_path):
    shutil.copy(page.KEPT / "capacity_etcd.json", tmp_path)
    table = page.capacity_table(tmp_path)
    assert "| Registry memory, all limits, restarted | etcd |" in table
    assert "There are no results for `capacity_operator`." in table
    assert "`capacity_etcd`" not in table


@pytest.mark.parametrize("benchmark", page.CAPACITY)
def test_the_recorded_memory_is_within_its_limit_at_full_size(benchmark):
    result = json.loads((page.KEPT / f"{benchmark}.json").read_text())
    ratios = [row["ratio"]["max"] for row in result["rows"] if "memory" in row["name"] and row["ratio"]]
    assert result["options"]["scale"] == 1
    assert max(ratios) < 1

"""Tests for the generated tables on the benchmarks page, and for the recorded results behind them."""

import json
import re

import pytest
from benchmarks import page
from benchmarks.__main__ import CAPACITY


def render_comparison(directory, *, unit="/s", ours=1.0, theirs=1.0, others=0.0):
    figures = {"Rollbook": {"median": ours}, "Nacos 2.5.1": {"median": theirs}}
    result = {
        "machine": {"at": "2027-01-02T03:04:05Z", "processor": "AMD EPYC"},
        "others": others,
        "columns": ["Rollbook's own API", *figures],
        "rows": [{"name": name, "unit": unit, "figures": figures} for name in page.PEER_ROWS],
    }
    (directory / "peers.json").write_text(json.dumps(result))
    return page.render_comparison(directory)


@pytest.mark.parametrize(
    ("unit", "ours", "theirs", "cell"),
    [
        ("/s", 300, 20, "15 times faster"),
        ("/s", 20, 50, "2.5 times slower"),
        ("ms", 20, 50, "2.5 times faster"),
        ("/s", 102, 100, "About the same"),
        ("ms", 50, 20, "2.5 times slower"),
        ("MiB", 20, 50, "2.5 times less"),
        ("MiB", 50, 20, "2.5 times more"),
    ],
)
def test_comparison_describes_rollbook_relative_to_the_peer(tmp_path, unit, ours, theirs, cell):
    table = render_comparison(tmp_path, unit=unit, ours=ours, theirs=theirs)
    assert table.startswith("| Measurement | Rollbook vs. Nacos 2.5.1 |\n")
    assert f"| HTTP registrations | {cell} |\n" in table


@pytest.mark.parametrize(("others", "shared"), [(0.01, False), (1.0, True)])
def test_comparison_describes_the_run(tmp_path, others, shared):
    text = " ".join(render_comparison(tmp_path, others=others).split())
    assert "2027-01-02 with each server on one AMD EPYC core" in text
    assert ("The machine was shared" in text) == shared


def test_page_shows_every_table_once():
    shown = re.findall(r"<!-- table: (\S+) -->", page.PAGE.read_text())
    assert sorted(shown) == sorted(page.TABLES)


def test_page_matches_the_recorded_results():
    text = page.PAGE.read_text()
    assert page.fill(text, page.KEPT) == text, "run: python -m benchmarks.page"


def test_only_published_results_are_kept(tmp_path):
    measured, kept = tmp_path / "measured", tmp_path / "kept"
    measured.mkdir()
    kept.mkdir()
    for name in ("memory.json", "queues.json"):
        (measured / name).write_text("{}")
    page.keep(measured, kept)
    assert [path.name for path in kept.iterdir()] == ["memory.json"]
    assert {path.stem for path in page.KEPT.iterdir()} == page.PUBLISHED


@pytest.mark.parametrize("benchmark", CAPACITY)
def test_the_recorded_memory_is_within_its_limit_at_full_size(benchmark):
    result = json.loads((page.KEPT / f"{benchmark}.json").read_text())
    ratios = [row["ratio"]["max"] for row in result["rows"] if "memory" in row["name"] and row["ratio"]]
    assert result["options"]["scale"] == 1
    assert max(ratios) < 1

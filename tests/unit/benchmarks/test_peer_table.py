"""Tests for the generated tables on the benchmarks page."""

import json
import re

import pytest
from benchmarks import page
from benchmarks.peers import table as peer_table

TEMPLATE = "before\n<!-- table: peers -->\nold\n<!-- end -->\nafter\n"


def test_peer_table_is_left_unchanged_without_results(tmp_path):
    assert page.fill(TEMPLATE, tmp_path) == TEMPLATE


@pytest.mark.parametrize(("others", "shared"), [(0.01, False), (1.0, True)])
def test_peer_table_has_a_column_per_server_and_describes_the_run(tmp_path, others, shared):
    rate = {"median": 15000.4, "processor_us": 61.23, "load_busy": 0.414}
    document = {
        "machine": {"at": "2027-01-02T03:04:05Z", "processor": "AMD EPYC"},
        "others": others,
        "columns": ["Rollbook", "Nacos 2.5.1"],
        "rows": [
            {"name": "registrations", "unit": "/s", "figures": {"Rollbook": rate}},
            {"name": "change", "unit": "ms", "figures": {"Rollbook": {"median": 150.0, "load_ms": 12.34}}},
            {"name": "memory", "unit": "MiB", "figures": {"Nacos 2.5.1": {"median": 650.0}}},
        ],
    }
    (tmp_path / "peers.json").write_text(json.dumps(document))
    filled = page.fill(TEMPLATE, tmp_path)
    assert (
        "| Measurement | Rollbook (Nacos API) | Nacos 2.5.1 |\n"
        "| --- | ---: | ---: |\n"
        "| Registrations | 15,000/s (61.2 µs) |  |\n"
        "| change | 150 ms |  |\n"
        "| memory |  | 650 MiB |\n"
    ) in filled
    text = " ".join(filled.split())
    assert "2027-01-02" in text
    assert "at most 41% of its own core" in text
    assert "at most 12.3 ms of CPU time" in text
    assert ("The machine was shared" in text) == shared
    assert "old" not in text


def test_every_recorded_peer_row_has_a_label():
    rows = json.loads((page.KEPT / "peers.json").read_text())["rows"]
    assert {row["name"] for row in rows} <= peer_table.LABELS.keys()


def test_page_shows_every_table_once():
    shown = re.findall(r"<!-- table: (\S+) -->", page.PAGE.read_text())
    assert sorted(shown) == sorted(["peers", "capacity", *page.TABLES])


def test_page_matches_the_recorded_results():
    text = page.PAGE.read_text()
    assert page.fill(text, page.KEPT) == text, "run: python -m benchmarks.page"

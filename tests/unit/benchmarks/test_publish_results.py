"""Tests for the content that the publish benchmark sends, and for how it judges and renders its runs."""

import gzip

import pytest
import yaml
from benchmarks import page
from benchmarks.fleet import publish, timed_registry
from benchmarks.fleet.result_files import save_run

BASELINE = dict.fromkeys(publish.FIGURES.keys() - {"large_pause_ms"}, 1000.0)
AT_THE_TARGETS = {
    "small_cpu_ms": 900, "large_cpu_ms": 400, "large_megabytes": 250, "reconnect_cpu_ms": 2800,
    "large_growth_mib": 50, "large_pause_ms": 100,
}  # fmt: skip


def list_misses(setup, medians):
    return [text for text, is_met in publish.judge(setup, medians) if not is_met]


@pytest.mark.parametrize("size", publish.SIZES.values())
def test_the_content_is_yaml_that_compresses_to_about_a_fifth(size):
    content = publish.make_yaml(size).encode()
    assert size <= len(content) < size * 1.01
    assert 4.5 < len(content) / len(gzip.compress(content, 3)) < 5.5
    assert all(len(section) == 6 for section in yaml.load(content, yaml.CSafeLoader).values())


@pytest.mark.parametrize("name", AT_THE_TARGETS)
def test_a_figure_misses_its_target_if_it_is_too_high_or_was_not_measured(name):
    assert list_misses("direct", {"direct": AT_THE_TARGETS, "r-nacos": BASELINE}) == []
    too_high = AT_THE_TARGETS | {name: AT_THE_TARGETS[name] + 1}
    absent = {other: value for other, value in AT_THE_TARGETS.items() if other != name}
    for ours in too_high, absent:
        [miss] = list_misses("direct", {"direct": ours, "r-nacos": BASELINE})
        assert miss.startswith(publish.FIGURES[name])


def test_only_the_limits_apply_to_other_setups_and_without_a_baseline():
    assert len(list_misses("direct", {"direct": BASELINE})) == len(publish.LIMITS)
    assert len(list_misses("no-gzip", {"no-gzip": BASELINE, "r-nacos": BASELINE})) == len(publish.LIMITS)


def test_the_longest_pause_is_found_among_other_log_lines():
    assert timed_registry.find_longest_pause("pause_ms=9.5\nwarning 700\npause_ms=120.5\n") == 120.5


def test_the_table_has_a_column_for_each_setup_and_no_pause_for_the_baseline(tmp_path):
    rounds = [{"machine": {"at": "2027-01-02T03:04:05Z", "processor": "AMD EPYC"}, "others": 0.0}]
    for setup, medians in ("r-nacos", BASELINE), ("direct", AT_THE_TARGETS):
        run = {"application": "spring", "pods": 2000, "setup": setup, "label": setup}
        save_run(tmp_path / "publish.json", run | {"medians": medians, "rounds": rounds})
    lines = page.render_publish(tmp_path).splitlines()
    assert lines[0] == "| For all clients | direct | r-nacos |"
    assert "| CPU ms, 500 KB | 400 | 1,000 |" in lines
    assert "| Longest pause in ms, 500 KB | 100 |  |" in lines

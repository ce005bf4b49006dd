"""Tests that the English and Chinese READMEs agree with the benchmarks, the chart, and each other."""

import json
import re

import pytest
from docs.tools.reference.chart import CHART, parse_values
from tests.support.programs.doc_examples import ROOT, blocks

from rollbook_operator.core.pod_annotations import KNOWN_ANNOTATIONS

BENCHMARKS = (ROOT / "docs/reference/benchmarks.md").read_text()
SIZING = (ROOT / "docs/guides/sizing.md").read_text()
PEERS = json.loads((ROOT / "docs/figures/peers.json").read_text())
ENGLISH = (ROOT / "README.md").read_text()
CHINESE = (ROOT / "README.zh-CN.md").read_text()
FIRST_SCREEN_LINES = 30
MAX_LINES = 160

in_both_languages = pytest.mark.parametrize("readme", [ENGLISH, CHINESE], ids=["English", "Chinese"])


def find_numbers(text):
    return [float(number.replace(",", "")) for number in re.findall(r"\d+(?:[,.]\d+)*", text)]


def find_tables(text):
    """Return the rows of each table, without its header."""
    return [table.splitlines()[2:] for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE)]


def read_result(label, column=0):
    cells = re.search(rf"^\| {re.escape(label)} \|(.*)", BENCHMARKS, re.MULTILINE)[1]
    return cells.split("|")[column].strip()


def read_rounded(label, column=0):
    return round(find_numbers(read_result(label, column))[0])


def read_relayed_rate(label):
    _cpu_time, rate = find_numbers(read_result(label, column=1))
    return round(rate, -2)


def read_peer_result(name):
    """Return an absolute value from the comparison with r-nacos, for which the manual shows only ratios."""
    (row,) = [row for row in PEERS["rows"] if row["name"] == name]
    return row["figures"]["Rollbook"]["median"]


@in_both_languages
def test_the_benchmark_table_shows_the_rounded_results(readme):
    surcharge = int(re.search(r"needs (\d+) MiB more memory", BENCHMARKS)[1])
    assert "tokens" in read_result("3,000 Spring")
    results, _documentation = find_tables(readme)
    assert [find_numbers(row) for row in results] == [
        [3000, read_rounded("3,000 Spring", column=2), read_rounded("3,000 Spring", column=4)],
        [
            read_relayed_rate("Lookup of 10 instances"),
            read_relayed_rate("Read of a 5 KB configuration"),
            read_relayed_rate("Registration or deregistration"),
        ],
        [
            200,
            1000,
            read_rounded("MB sent, one pod at a time"),
            read_rounded("MB sent, one pod at a time", column=-2),
            read_rounded("ms until the last caller drops a stopped pod, one at a time"),
        ],
        [100_000, round(read_peer_result("resident memory: 100,000 instances")), surcharge],
        [
            read_rounded("Sidecar memory, charged to a pod"),
            read_rounded("Sidecar memory, charged to a pod that uses the proxy"),
        ],
    ]


@in_both_languages
def test_the_number_of_pods_is_the_one_in_the_sizing_guide(readme):
    advice = re.search(r"Plan for up to (.*?) on each replica", SIZING)[1]
    link_text = re.search(r"\[([^]]*)\]\(docs/guides/sizing.md\)", readme)[1]
    assert find_numbers(link_text) == find_numbers(advice)


@in_both_languages
def test_the_share_of_data_follows_from_the_comparison_with_r_nacos(readme):
    ours, theirs = (read_rounded("MB sent, one pod at a time", column) for column in (0, -2))
    assert f" {round(100 * ours / theirs)}%" in readme


@pytest.mark.parametrize("instances", ["10,000", "100,000"])
def test_the_sizing_guide_shows_the_measured_memory_of_instances(instances):
    assert (
        f"| {instances} | {read_peer_result(f'resident memory: {instances} instances'):.0f} MiB |" in SIZING
    )


@in_both_languages
def test_the_first_screen_has_the_status_and_the_first_commands(readme):
    screen = "\n".join(readme.splitlines()[:FIRST_SCREEN_LINES])
    assert re.search(r"^\*\*(Status|项目状态)", screen, re.MULTILINE)
    for text in ("$ make demo", "$ make test", "getting-started/spring-cloud.md", "guides/laptops.md"):
        assert text in screen


@in_both_languages
def test_the_readme_stays_short(readme):
    assert len(readme.splitlines()) <= MAX_LINES, "Move the details to the manual."


@in_both_languages
def test_the_supported_versions_are_current(readme):
    pythons = re.findall(r'Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text())
    assert re.findall(r"Python (3\.\d+)", readme)[:1] == pythons
    kubernetes = re.search(r'kubeVersion: ">=(\d+\.\d+)', (CHART / "Chart.yaml").read_text())[1]
    assert f"Kubernetes {kubernetes} " in readme


@in_both_languages
def test_the_chart_values_and_annotations_in_the_prose_exist(readme):
    values = {".".join(value.path) for value in parse_values((CHART / "values.yaml").read_text())}
    assert set() < {*re.findall(r"`([\w.]+\.enabled)`", readme)} <= values
    assert set() < {*re.findall(r"`(rollbook\.io/[\w-]+)", readme)} <= {*KNOWN_ANNOTATIONS}


def test_both_languages_have_the_same_examples():
    english, chinese = ([block.text for block in blocks(page)] for page in ("README.md", "README.zh-CN.md"))
    assert english == chinese


def test_both_languages_link_to_the_same_pages():
    english, chinese = (re.findall(r"\]\((?!README)(.*?)\)", text) for text in (ENGLISH, CHINESE))
    assert english == chinese

"""Tests that the English and Chinese READMEs agree with the benchmarks, the chart, and each other."""

from __future__ import annotations

import re

import pytest
from tests.support.programs.doc_examples import ROOT

BENCHMARKS = (ROOT / "docs/reference/benchmarks.md").read_text()
ENGLISH = (ROOT / "README.md").read_text()
CHINESE = (ROOT / "README.zh-CN.md").read_text()
FIRST_SCREEN_LINES = 30

in_both_languages = pytest.mark.parametrize("readme", [ENGLISH, CHINESE], ids=["English", "Chinese"])


def find_numbers(text):
    return [float(number.replace(",", "")) for number in re.findall(r"\d+(?:[,.]\d+)*", text)]


def find_tables(text):
    """Return the rows of each table, without its header."""
    return [table.splitlines()[2:] for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE)]


def read_result(label, column=0):
    cells = re.search(rf"^\| {re.escape(label)} \|(.*)", BENCHMARKS, re.MULTILINE)[1]
    return cells.split("|")[column].strip()


def read_rounded(label, digits=0):
    return round(find_numbers(read_result(label))[0], digits)


def read_grpc_rate(label):
    _cpu_time, rate = find_numbers(read_result(label))
    return round(rate, -2)


@in_both_languages
def test_the_benchmark_table_shows_the_rounded_results(readme):
    surcharge = int(re.search(r"needs (\d+) MiB more memory", BENCHMARKS)[1])
    _comparison, results, *_ = find_tables(readme)
    assert [find_numbers(row) for row in results] == [
        [5000, *find_numbers(read_result("5,000 Spring", column=4))],
        [read_grpc_rate("Health check")],
        [read_grpc_rate("Lookup of 10 instances")],
        [read_grpc_rate("Read of a 5 KB configuration")],
        [read_grpc_rate("Registration or deregistration")],
        [read_rounded("Heartbeats, 1,000 instances", -3)],
        [read_rounded("Lookups, 10 instances", -3)],
        [read_rounded("Registrations", -3)],
        [1000, read_rounded("Registration to all 1,000 subscribers")],
        [
            read_rounded("Registry memory, idle"),
            read_rounded("Registry memory, 100,000 instances"),
            100_000,
            surcharge,
        ],
        [read_rounded("Sidecar memory, 100 services of 10 instances"), surcharge],
    ]


@pytest.mark.parametrize(
    ("label", "factor", "english", "chinese"),
    [
        ("Memory when idle", 10, "under a tenth as much as Nacos when idle", "空闲时不到 Nacos 的十分之一"),
        ("Memory with 100,000 instances", 4, "under a quarter with 100,000", "100,000 个实例时不到四分之一"),
    ],
    ids=["idle", "loaded"],
)
def test_the_memory_claims_follow_from_the_comparison_with_nacos(label, factor, english, chinese):
    assert english in ENGLISH
    assert chinese in CHINESE
    assert float(read_result(label, column=1).removesuffix(" times less")) > factor


@in_both_languages
def test_the_first_screen_has_the_measured_push_latency_and_the_supported_versions(readme):
    screen = "\n".join(readme.splitlines()[:FIRST_SCREEN_LINES])
    assert f" {read_rounded('Registration to all 1,000 subscribers'):.0f} ms" in screen
    pythons = re.findall(r'Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text())
    assert re.search(rf"Python {pythons[0]} \w+ {pythons[-1]}", screen)
    chart = (ROOT / "charts/rollbook/Chart.yaml").read_text()
    kubernetes = re.search(r'kubeVersion: ">=(\d+\.\d+)', chart)[1]
    assert f"Kubernetes {kubernetes} " in screen


def test_both_languages_compare_the_same_alternatives():
    english, chinese = ([row.split()[1] for row in find_tables(text)[0]] for text in (ENGLISH, CHINESE))
    assert english == chinese

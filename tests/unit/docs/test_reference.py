"""Tests that the generated reference tables are current and complete."""

import re
from unittest.mock import MagicMock

import pytest
import yaml
from docs.tools.reference.chart import CHART, Value, parse_values
from docs.tools.reference.markdown import ROOT, format_table, format_text
from docs.tools.reference.metrics import find_metrics, list_source_files
from docs.tools.reference.pages import PAGES, regenerate
from docs.tools.reference.settings import PROGRAMS
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from tests.support.programs.processes import RegistryProcess

from rollbook_common.settings.declarations import list_settings
from rollbook_operator.core.pod_annotations import KNOWN_ANNOTATIONS
from rollbook_operator.metrics import OperatorMetrics
from rollbook_sidecar.metrics import SidecarMetrics


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_page_is_current(page):
    if page.read_text() != regenerate(page.read_text()):
        pytest.fail("The page is outdated. Run `make reference`.")


@pytest.mark.slow
def test_every_metric_alert_and_setting_has_a_row():
    rows = {name for page in PAGES for name in re.findall(r"^\| `(.*?)`", page.read_text(), re.MULTILINE)}
    groups = yaml.safe_load((CHART / "files/alerts.yaml").read_text())["groups"]
    settings = [item for program in PROGRAMS.values() for item in list_settings(program)]
    assert {metric.name for metric in find_metrics()} <= rows
    assert {rule["alert"] for group in groups for rule in group["rules"]} <= rows
    assert {item.flag for item in settings if not item.meta.hidden} <= rows


def read_opening_column(page_name, column):
    """Return the names in one column of the table of common entries that opens a reference page."""
    opening = (ROOT / "docs/reference" / page_name).read_text().partition("\n## ")[0]
    cells = [line.split("|")[1:-1][column] for line in opening.splitlines() if line.startswith("|")]
    names = {name for cell in cells for name in re.findall(r"`(.*?)`", cell)}
    assert names, f"{page_name} does not open with a table of names"
    return names


def test_the_common_chart_values_exist():
    values = parse_values((CHART / "values.yaml").read_text())
    assert read_opening_column("chart-values.md", 1) <= {".".join(value.path) for value in values}


def test_the_common_annotations_exist():
    assert read_opening_column("annotations.md", 1) <= {*KNOWN_ANNOTATIONS}


@pytest.mark.parametrize(("program", "column"), [("registry", 1), ("sidecar", 2)])
def test_the_common_settings_exist(program, column):
    flags = {item.flag for item in list_settings(PROGRAMS[program]) if not item.meta.hidden}
    assert read_opening_column("settings.md", column) <= flags


def test_descriptions_are_escaped_in_tables():
    text = format_text("Use --auth users or 'a*' for <b> and a|b,\nbut not `rollbook get --all`.")
    assert format_table(["A"], [[text]]).splitlines()[-1] == (
        r"| Use `--auth users` or `a*` for &lt;b> and a\|b, but not `rollbook get --all`. |"
    )


def test_hidden_settings_appear_in_neither_the_manual_nor_the_help():
    items = [item for settings in PROGRAMS.values() for item in list_settings(settings)]
    hidden = {item.flag for item in items if item.meta.hidden}
    assert hidden >= {"--pull-tries", "--expiry-tick", "--replication-part-entries", "--udp-retry"}
    # The generated page contains the help text of every other setting.
    for page in (ROOT / "docs").rglob("*.md"):
        assert not hidden & set(re.findall(r"--[a-z-]+", page.read_text())), page


@pytest.mark.parametrize("settings", PROGRAMS.values(), ids=PROGRAMS)
def test_every_setting_has_a_description_and_durations_have_a_unit(settings):
    for item in list_settings(settings):
        assert item.meta.help.endswith((".", ")")), item.flag
        for text in (item.meta.formula, item.meta.danger):
            # These are appended to the help text, so they must be complete sentences.
            assert not text or (text.endswith(".") and (text[0].isupper() or text[0] in "-'0123456789")), (
                item.flag
            )
            assert "\n" not in text
        if item.type is float and any(
            w in item.field for w in ("after", "interval", "timeout", "linger", "tick")
        ):
            assert item.meta.unit == "s", item.flag


def test_every_metric_name_in_the_source_is_documented():
    names = {
        name for path in list_source_files() for name in re.findall(r'"(rollbook_\w+)"', path.read_text())
    }
    names.remove("rollbook_cli")  # This is the name of a package.
    documented = {metric.name.removesuffix("_total") for metric in find_metrics()}
    assert {name.removesuffix("_total") for name in names} <= documented


@pytest.mark.slow
async def test_exported_metrics_match_their_declarations(tmp_path):
    async with RegistryProcess(tmp_path) as registry:
        _, registry_output = await registry.get("/metrics")
    sidecar = SidecarMetrics()
    sidecar.track_state(MagicMock(cache_age=0.0), MagicMock())
    declared = {metric.name: metric for metric in find_metrics()}
    outputs = (
        registry_output,
        sidecar.respond_with_metrics().body,
        generate_latest(OperatorMetrics().collector),
    )
    for output in outputs:
        for family in text_string_to_metric_families(output.decode()):
            if family.name.endswith("_created"):
                continue
            metric = declared[family.name + ("_total" if family.type == "counter" else "")]
            assert (metric.type, metric.help) == (family.type, family.documentation)
            for sample in family.samples:
                assert sample.labels.keys() - {"le"} == {*metric.labels}, metric.name


def list_leaves(values, path=()):
    if isinstance(values, dict) and values:
        return [leaf for key, below in values.items() for leaf in list_leaves(below, (*path, key))]
    return [path]


@pytest.mark.slow
def test_every_chart_value_has_a_description():
    text = (CHART / "values.yaml").read_text()
    described = [value.path for value in parse_values(text)]
    leaves = list_leaves(yaml.safe_load(text))
    assert [leaf for leaf in leaves if not any(leaf[: len(path)] == path for path in described)] == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("# -- One.\na: 1\n", [Value(("a",), 1, "One.")]),
        ("g:\n  # -- Two.\n  b: [x]\nc: 3\n", [Value(("g", "b"), ["x"], "Two.")]),
        ("# a comment for readers of the file\na: 1\n", []),
        ("# -- Whole.\ng:\n  a: 1\n  b: 2\n", [Value(("g",), {"a": 1, "b": 2}, "Whole.")]),
    ],
)
def test_descriptions_of_values_come_from_the_comments_above_their_keys(text, expected):
    assert list(parse_values(text)) == expected

"""Tests that the chart's flags and defaults match the settings of each component."""

import importlib
import re
from pathlib import Path

import pytest
import yaml

from rollbook_common.settings.declarations import list_settings
from rollbook_common.settings.parsing import parse_duration

CHART = Path(__file__).parents[3] / "charts" / "rollbook"
VALUES = yaml.safe_load((CHART / "values.yaml").read_text())

COMPONENTS = {
    "registry-statefulset.yaml": ("rollbook_registry.app.settings", "RegistrySettings"),
    "operator-deployment.yaml": ("rollbook_operator.settings", "OperatorSettings"),
    "webhook-deployment.yaml": ("rollbook_operator.webhook.settings", "WebhookSettings"),
    "bridge-deployment.yaml": ("rollbook_bridge.settings", "BridgeSettings"),
}


def settings(template: str):
    module, name = COMPONENTS[template]
    return {item.flag: item for item in list_settings(getattr(importlib.import_module(module), name))}


def template_flags(template: str) -> dict[str, str]:
    text = (CHART / "templates" / template).read_text()
    return dict(re.findall(r"^ *- (?:{{ printf \")?(--[a-z-]+)=(.*)$", text, re.MULTILINE))


@pytest.mark.parametrize("template", COMPONENTS)
def test_every_flag_exists(template):
    flags = template_flags(template)
    assert len(flags) >= 5
    assert flags.keys() - settings(template).keys() == set()


@pytest.mark.parametrize("template", COMPONENTS)
def test_chart_sets_every_required_flag(template):
    needed = {flag for flag, item in settings(template).items() if item.default is ...}
    assert needed - template_flags(template).keys() == set()


@pytest.mark.parametrize(
    ("value", "flag"),
    [
        ("beatInterval", "--heartbeat-interval"),
        ("unhealthyAfter", "--unhealthy-after"),
        ("removeAfter", "--remove-after"),
    ],
)
def test_timing_defaults_match_the_registry(value, flag):
    assert parse_duration(VALUES["registry"][value]) == settings("registry-statefulset.yaml")[flag].default


def test_bridge_defaults_match_the_program():
    bridge, flags = VALUES["bridge"], settings("bridge-deployment.yaml")
    assert parse_duration(bridge["keepFor"]) == flags["--keep-for"].default
    assert bridge["direction"] == flags["--direction"].default
    assert tuple(bridge["namespaces"]) == flags["--namespaces"].default


@pytest.mark.parametrize("value", ["logLevel", "logFormat"])
@pytest.mark.parametrize("template", COMPONENTS)
def test_every_component_accepts_the_default_logging_values(template, value):
    flag = {"logLevel": "--log-level", "logFormat": "--log-format"}[value]
    assert VALUES[value] in settings(template)[flag].meta.choices


def test_every_variable_is_a_setting():
    named = set()
    for template in ("_helpers.tpl", "registry-statefulset.yaml"):
        text = (CHART / "templates" / template).read_text()
        named |= set(re.findall(r"- name: (ROLLBOOK_[A-Z_]+)$", text, re.MULTILINE))
    assert len(named) >= 8
    known = {item.variable for item in settings("registry-statefulset.yaml").values()}
    assert named - known == {"ROLLBOOK_AT", "ROLLBOOK_REGISTRY_CA"}, "only these two belong to the CLI"
